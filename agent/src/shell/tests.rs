//! Scripts, and the commands that are found in them.

use super::*;

/// Each command as its words, with what only a shell knows in brackets.
fn commands(text: &str) -> Vec<String> {
    let part = |part: &WordPart| match part {
        WordPart::Text(text) => text.clone(),
        WordPart::Variable(name) => format!("<{name}>"),
        WordPart::Output(_) => "<output>".to_owned(),
        WordPart::Unknown => "<?>".to_owned(),
    };
    let word = |word: &Word| word.0.iter().map(part).collect::<String>();
    let script = parse_script(text);
    let words =
        |command: &ShellCommand| command.words.iter().map(word).collect::<Vec<_>>().join("_");
    script.commands.iter().map(words).collect()
}

#[test]
fn a_script_is_split_as_a_shell_does_it() {
    for (text, expected) in [
        ("", &[][..]),
        ("a b  c", &["a_b_c"]),
        ("a # b\n#c\nd#e", &["a", "d#e"]),
        ("a \\\n b\\\nc\r\nd\r\n", &["a_bc", "d"]),
        ("a && b; c & d || e | f", &["a", "b", "c", "d", "e", "f"]),
        ("a 'b; \"c' \"d | 'e\" f\\ g ''", &["a_b; \"c_d | 'e_f g_"]),
        ("a \"b \\\" \\c $D ${E} $1\" '$F'", &["a_b \" \\c <D> <E> <1>_$F"]),
        ("a ${B:-c} $((d + (e) * 2)) f", &["a_<?>_<?>_f"]),
        ("a >b 2>&1 <c &>> d e", &["a_e"]),
        ("a $(b | c) \"$(d \"e f\")\"", &["b", "c", "d_e f", "a_<output>_<output>"]),
        ("a `b 'c'` d", &["b_c", "a_<output>_d"]),
        ("(a; (b)) && c", &["a", "b", "c"]),
        ("stop() { a; }\nfunction start { b; }", &["{_a", "}", "{_b", "}"]),
        ("case $1 in\nstart | run) a ;;\n*) b;; esac", &["case_<1>_in", "a", "b", "esac"]),
        ("all=($(a) b\nc)\n((n++))\nd", &["a", "all=<output> b c", "((<?>", "d"]),
        ("cat <<EOF > x\nit's $a\nEOF\nb", &["cat", "b", "its $a\n"]),
        ("su - b -c 'cd /c && ./d' &", &["su_-_b_-c_cd /c && ./d", "cd_/c", "./d"]),
        ("grep -c 'a b'", &["grep_-c_a b"]),
        ("while read p; do a $p; done < f", &["while_read_p", "do_a_<p>", "done"]),
        ("升级 '完成'", &["升级_完成"]),
    ] {
        assert_eq!(commands(text), expected, "{text}");
    }
}

#[test]
fn unsupported_shell_syntax_is_reported_with_its_line() {
    let clear = ["a | b", "a $((1 + $(b) + (2)))", "if [ \"$a\" -gt 1 ]; then b; fi", "a <<< b"];
    for text in clear {
        assert_eq!(parse_script(text).unclear, None, "{text}");
    }
    for (text, line) in [
        ("a\nb 'c", 2),
        ("a \"$(b\nc", 2),
        ("a <<$E\nb\n$E", 1),
        ("a ${b:-$(c)}", 1),
        ("\n((a) | b)", 2),
        ("a $'b'", 1),
        ("a `b \\`c\\``", 1),
    ] {
        assert_eq!(parse_script(text).unclear.map(|it| it.line), Some(line), "{text}");
    }
}

#[test]
fn pipelines_are_told_apart() {
    let of = |text: &str| -> Vec<usize> {
        let script = parse_script(text);
        let first = script.commands[0].pipeline;
        script.commands.iter().map(|command| command.pipeline - first).collect()
    };
    assert_eq!(of("a | b |\n c"), [0, 0, 0]);
    let apart = of("a | b; c && d | e");
    assert_eq!((apart[0], apart[3]), (apart[1], apart[4]));
    assert!(apart[1] != apart[2] && apart[2] != apart[3]);
    let script = parse_script("a $(b | c; d)");
    let [b, c, d, a] = script.commands.as_slice() else { panic!("{script:?}") };
    assert_eq!(
        (b.pipeline, a.words[1].0.as_slice()),
        (c.pipeline, &[WordPart::Output(vec![b.pipeline, d.pipeline])][..])
    );
}

#[test]
fn the_program_name_is_found_behind_assignments_and_wrappers() {
    for (text, name) in [
        ("then A=1 B=$C exec nohup /bin/su - d", Some("su")),
        ("! kill 5", Some("kill")),
        ("done", None),
        ("$A b", None),
        ("A=1", None),
    ] {
        assert_eq!(parse_script(text).commands[0].name().as_deref(), name, "{text}");
    }
    assert!(parse_script("if a; then b; fi").commands[0].is_condition());
}

/// Accounts other than root write these files.
#[test]
fn parsing_any_script_terminates_and_loses_no_plain_command() {
    const PIECES: [&str; 32] = [
        "a", " ", "\n", "'", "\"", "`", "$", "$(", "$((", "${", "}", "(", ")", "((", "))", "{",
        "|", "&", ";", "<", "<<", "<<-E", "E", ">", "\\", "#", "=", "=(", "\r\n", "\t", "function",
        "é",
    ];
    let mut state = 7_u64;
    let mut dice = |sides: usize| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(state >> 33).unwrap() % sides
    };
    for _ in 0..20_000 {
        let count = dice(24);
        let text: String = (0..count).map(|_| PIECES[dice(PIECES.len())]).collect();
        let script = parse_script(&text);
        let lines = text.lines().count().max(1) + 1;
        assert!(
            script.commands.iter().all(|it| (1..=lines).contains(&it.line) && !it.words.is_empty()),
            "{text:?}"
        );
        // What is read without doubt ends with its line.
        let more = format!("{text}\nkill 5\n");
        let found = parse_script(&more);
        let ends =
            |script: &Script| script.commands.iter().any(|it| it.name().as_deref() == Some("kill"));
        let is_there = found.unclear.is_some() || ends(&found) || text.ends_with('\\');
        assert!(is_there, "{more:?}");
    }
    for piece in PIECES {
        parse_script(&piece.repeat(50_000));
    }
    let long = parse_script(&"échec\n".repeat(100_000));
    assert!(long.unclear.is_some() && long.commands.len() < 40_000);
}
