//! An operator at a terminal, who answers a question only once it is on the screen. Grayfin discards
//! whatever is typed earlier.

use std::{io, process::Output, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStdin, ChildStdout},
    time::timeout,
};

const QUESTION_ENDS: [&str; 3] = [": ", "： ", "] "];

/// A read may also end at such a place in the middle of a text. Then more follows at once.
const SILENCE: Duration = Duration::from_millis(200);

/// A program that runs under `script`.
#[derive(Debug)]
pub struct Terminal {
    child: Child,
    /// It stays open: its end would reach the program as Ctrl-D.
    keyboard: ChildStdin,
    output: ChildStdout,
    screen: Vec<u8>,
}

impl Terminal {
    /// Takes a child whose stdin and stdout are piped.
    pub fn new(mut child: Child) -> io::Result<Self> {
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (keyboard, output) = pipes.ok_or_else(|| io::Error::other("the pipes are missing"))?;
        Ok(Self { child, keyboard, output, screen: Vec::new() })
    }

    pub fn screen(&self) -> String {
        String::from_utf8_lossy(&self.screen).replace('\r', "")
    }

    /// Reads up to the next question. Returns `false` if the program ends without one.
    pub async fn await_question(&mut self) -> io::Result<bool> {
        let mut is_question = false;
        loop {
            let limit = if is_question { SILENCE } else { Duration::MAX };
            let Ok(count) = timeout(limit, self.output.read_buf(&mut self.screen)).await else {
                return Ok(true);
            };
            if count? == 0 {
                return Ok(false);
            }
            is_question = QUESTION_ENDS.iter().any(|end| self.screen.ends_with(end.as_bytes()));
        }
    }

    pub async fn type_line(&mut self, line: &str) -> io::Result<()> {
        self.keyboard.write_all(format!("{line}\n").as_bytes()).await
    }

    /// Answers each question with the next line of `answers`, and waits for the program's end.
    pub async fn answer(mut self, answers: &str) -> io::Result<Output> {
        for line in answers.lines() {
            if self.await_question().await? {
                self.type_line(line).await?;
            }
        }
        self.output.read_to_end(&mut self.screen).await?;
        Ok(Output { stdout: self.screen, ..self.child.wait_with_output().await? })
    }
}
