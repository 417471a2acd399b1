//! What clears a wait or a refusal.

use std::{fmt, ops::Deref};

use serde::{Deserialize, Serialize};

/// The text that people read, and what code needs to know about it. Its fields are flattened into
/// the document that has it, so `remedy` is a string in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Remedy(Box<RemedyParts>);

/// Boxed, because most checks return a reason as their error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RemedyParts {
    #[serde(rename = "remedy", default)]
    text: String,
    /// The text begins with the promise that nobody has to act.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    clears_itself: bool,
    /// What follows that promise.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    advice: String,
    /// Those commands in the text that a screen asks for, so as to show them only once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    commands: Vec<String>,
}

impl Remedy {
    /// For a wait that ends by itself. Add advice with [`Self::then`]: an overdue wait loses
    /// `promise`, and keeps the rest.
    pub fn automatic(promise: impl Into<String>) -> Self {
        Self(Box::new(RemedyParts {
            text: promise.into(),
            clears_itself: true,
            ..RemedyParts::default()
        }))
    }

    /// Only a command to type.
    pub fn command(command: String) -> Self {
        Self::from(format!("`{command}`")).with_command(command)
    }

    /// Records a command that the text names.
    #[must_use]
    pub fn with_command(mut self, command: String) -> Self {
        self.0.commands.push(command);
        self
    }

    /// Appends a clause.
    #[must_use]
    pub fn then(self, next: impl Into<Self>) -> Self {
        self.join("; ", next.into())
    }

    /// Appends a sentence.
    #[must_use]
    pub fn then_sentence(self, next: impl Into<Self>) -> Self {
        self.join(". ", next.into())
    }

    fn join(mut self, separator: &str, next: Self) -> Self {
        let append = |text: &mut String| {
            if !text.is_empty() {
                text.push_str(separator);
            }
            text.push_str(&next.0.text);
        };
        append(&mut self.0.text);
        if self.0.clears_itself {
            append(&mut self.0.advice);
        }
        self.0.commands.extend(next.0.commands);
        self
    }

    /// Puts the text into a longer one. The result promises nothing, and names the same commands.
    #[must_use]
    pub fn wrap(self, to_text: impl FnOnce(&str) -> String) -> Self {
        Self(Box::new(RemedyParts {
            text: to_text(&self.0.text),
            commands: self.0.commands,
            ..RemedyParts::default()
        }))
    }

    /// What is left for a wait that has not ended by itself. It may be empty.
    #[must_use]
    pub fn without_promise(self) -> Self {
        let text = if self.0.clears_itself { self.0.advice } else { self.0.text };
        Self(Box::new(RemedyParts { text, commands: self.0.commands, ..RemedyParts::default() }))
    }

    pub fn names_command(&self, command: &str) -> bool {
        self.0.commands.iter().any(|it| it == command)
    }

    pub fn as_str(&self) -> &str {
        self.0.text.as_str()
    }
}

impl Deref for Remedy {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.text
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self(Box::new(RemedyParts { text, ..RemedyParts::default() }))
    }
}

impl From<&String> for Remedy {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Remedy> for String {
    fn from(remedy: Remedy) -> Self {
        remedy.0.text
    }
}

impl PartialEq<&str> for Remedy {
    fn eq(&self, other: &&str) -> bool {
        self.0.text == *other
    }
}

impl PartialEq<String> for Remedy {
    fn eq(&self, other: &String) -> bool {
        self.0.text == *other
    }
}
