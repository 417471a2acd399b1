//! Questions at a terminal.

use std::{
    io::{Read, Write},
    process::{Command, Stdio},
};

#[test]
fn ctrl_c_at_a_hidden_prompt_ends_the_program_and_turns_the_echo_on_again() {
    let dir = tempfile::tempdir().unwrap();
    let program = env!("CARGO_BIN_EXE_grayfin-agent");
    let join = format!("'{program}' join 127.0.0.1:9 --dir '{}'", dir.path().display());
    let line = format!("trap : INT; {join}; echo exit $?; stty -a");
    // A background job ignores SIGINT, and its children inherit that.
    let mut terminal = Command::new("env")
        .args(["--default-signal", "script", "--quiet", "--flush", "--command", &line, "/dev/null"])
        .envs([("LC_ALL", "C.UTF-8"), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    let mut output = terminal.stdout.take().unwrap();

    let mut screen = Vec::new();
    while !screen.ends_with(b"not shown): ") {
        let mut byte = [0];
        output.read_exact(&mut byte).unwrap();
        screen.extend(byte);
        // Without root there is a question before it.
        if screen.ends_with(b"[no]: ") {
            keyboard.write_all(b"y\n").unwrap();
        }
    }
    keyboard.write_all(b"half a token\x03").unwrap();

    let mut screen = String::new();
    output.read_to_string(&mut screen).unwrap();
    terminal.wait().unwrap();
    assert!(screen.contains("exit 130") && screen.contains(" echo "), "{screen}");
}
