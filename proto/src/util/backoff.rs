//! Exponential backoff for every retry loop.

use std::time::Duration;

/// A retry delay that doubles up to a limit.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    delay: Duration,
}

impl Backoff {
    pub const fn starting_at(delay: Duration) -> Self {
        Self { delay }
    }

    pub const fn delay(self) -> Duration {
        self.delay
    }

    /// Returns the current delay, and doubles the next one, to `max` at most.
    pub fn advance(&mut self, max: Duration) -> Duration {
        let next = self.delay.saturating_mul(2).min(max);
        std::mem::replace(&mut self.delay, next)
    }
}

/// Returns a random time shorter than `max`, so that many clients do not retry at once.
pub fn jitter(max: Duration) -> Duration {
    let mut random = [0; 2];
    // Without randomness there is no jitter, which is harmless.
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut random).ok();
    max * u32::from(u16::from_ne_bytes(random)) / (1 << 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_limit() {
        let mut backoff = Backoff::starting_at(Duration::from_secs(1));
        let delays = [(); 5].map(|()| backoff.advance(Duration::from_secs(5)).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
    }

    #[test]
    fn jitter_varies_below_its_limit() {
        let max = Duration::from_secs(1);
        let all = [(); 20].map(|()| jitter(max));
        assert!(
            all.iter().all(|one| *one < max) && all.iter().any(|one| *one != all[0]),
            "{all:?}"
        );
    }
}
