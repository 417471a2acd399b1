use grayfin_types::text::{line_lookalike_hint, lookalike_hint, replace_lookalikes, shell_quote};

#[test]
fn letters_of_a_chinese_keyboard_are_told_from_those_that_are_meant() {
    assert_eq!(replace_lookalikes("１０。0。0。7：７４３０ 升级"), "10.0.0.7:7430 升级");
    for (text, why) in [
        ("—to", Some("`—` is not `-`: type it anew")),
        ("“db1”", Some("`“` is not `\"`: type it anew")),
        ("a\u{a0}b", Some("one of the spaces is another letter")),
        ("--reason 升级", None),
    ] {
        let said = lookalike_hint(text);
        assert_eq!(said.is_some(), why.is_some(), "{text}");
        assert!(said.unwrap_or_default().starts_with(why.unwrap_or_default()), "{text}");
    }
    let text = "# 主机，一\nhost = “db1”\nid = # ，\n";
    let said: Vec<_> = (1..=4).map(|line| line_lookalike_hint(text, line).is_empty()).collect();
    assert_eq!(said, [true, false, true, true]);
}

#[test]
fn shell_quote_yields_a_single_shell_word() {
    assert_eq!(shell_quote("/srv/try-1/控制"), "/srv/try-1/控制");
    assert_eq!(shell_quote("/srv/my try"), "'/srv/my try'");
    assert_eq!(shell_quote("a'; reboot"), r"'a'\''; reboot'");
    assert_eq!(shell_quote(""), "''");
}
