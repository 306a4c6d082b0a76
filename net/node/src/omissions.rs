//! What a running node lacks although its flags ask for it.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// The texts for `ringctl status`, each with its reason.
#[derive(Debug, Default)]
pub struct Omissions(Mutex<Vec<String>>);

impl Omissions {
    /// Begins with those of the start, which it has logged.
    pub fn new(texts: Vec<String>) -> Self {
        Self(Mutex::new(texts))
    }

    /// Adds a text and logs it, or removes it once it no longer `applies`.
    pub fn set(&self, text: &str, applies: bool) {
        let mut all = self.all();
        if !applies {
            all.retain(|it| it != text);
        } else if all.iter().all(|it| it != text) {
            tracing::warn!("{text}");
            all.push(text.to_owned());
        }
    }

    /// The present texts, oldest first.
    pub fn texts(&self) -> Vec<String> {
        self.all().clone()
    }

    fn all(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
