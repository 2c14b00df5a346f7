//! Limits how much is written to a file that changes often, and whose latest changes may be lost in a crash. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The long-term rate: 22 MB a day.
const BYTES_PER_SECOND: u64 = 256;
/// How far writes may run ahead of that rate: about 2 MB. So the changes of a quiet host are written at once.
const LEAD: Duration = Duration::from_secs(2 * 3600);
/// What a synced write costs besides the content: its last block, the inode, the directory and the file system's journal.
const OVERHEAD_BYTES: u64 = 16 << 10;
/// The longest wait, however large the file is.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The budget of one file. Flash cards wear out with the bytes written.
#[derive(Debug, Default)]
pub struct WriteBudget {
    /// When the writes so far are paid off.
    paid_at: Option<Instant>,
}

impl WriteBudget {
    /// When the next write may happen, unless it may happen now.
    pub fn blocked_until(&self, now: Instant) -> Option<Instant> {
        self.paid_at.filter(|paid_at| *paid_at > now + LEAD).map(|paid_at| paid_at - LEAD)
    }

    /// Counts a write against the budget.
    pub fn spend(&mut self, bytes: usize, now: Instant) {
        let cost = Duration::from_secs((bytes as u64 + OVERHEAD_BYTES) / BYTES_PER_SECOND);
        let start = self.paid_at.map_or(now, |paid_at| paid_at.max(now));
        self.paid_at = Some((start + cost).min(now + LEAD + WAIT_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_changes_every_second_costs_under_25_mb_a_day() {
        for bytes in [100, 30_000, 400_000] {
            let start = Instant::now();
            let mut budget = WriteBudget::default();
            let mut written_at = Vec::new();
            for second in 0..86_400 {
                let now = start + Duration::from_secs(second);
                if budget.blocked_until(now).is_none() {
                    budget.spend(bytes, now);
                    written_at.push(second);
                }
            }

            assert!(written_at.len() * (bytes + OVERHEAD_BYTES as usize) < 25_000_000, "{bytes}");
            assert!(written_at.starts_with(&[0, 1, 2, 3]), "the first changes do not wait");
            assert!(written_at.windows(2).all(|pair| pair[1] - pair[0] < 1800), "{bytes}");
        }
    }
}
