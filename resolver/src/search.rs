//! Keeps a guest's search for a private name from ending at a public server. Pure.
//!
//! A guest's file lists its networks' domains, such as `example.com`, because NetworkManager routes no others. But devices
//! also search them: after `vault.shop.internal` has failed, they ask for `vault.example.com`, which a public wildcard
//! answers. Only the failure just before tells that query from one that the user has typed.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::message::name::{QuestionName, Suffix, split_last};
use crate::message::question::Question;

/// A device caches a failure for 5 s, and repeats a lost query after 5 s more.
const SEARCH_TIME: Duration = Duration::from_secs(12);
const MISSES_MAX: usize = 256;

/// The private names that one guest has recently asked for in vain, the oldest first.
#[derive(Default)]
pub(crate) struct RecentMisses(VecDeque<Miss>);

struct Miss {
    /// The name in wire format, without its root.
    labels: Vec<u8>,
    rtype: u16,
    rcode: u16,
    at: Instant,
}

impl RecentMisses {
    /// Notes a question for a private name that has got no record.
    pub(crate) fn note(&mut self, question: &Question<'_>, rcode: u16, now: Instant) {
        let labels = question.name.wire()[..question.name.len() - 1].to_vec();
        self.0.retain(|miss| miss.labels != labels || miss.rtype != question.rtype);
        if self.0.len() == MISSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Miss { labels, rtype: question.rtype, rcode, at: now });
    }

    /// The response code of the miss whose search this question continues.
    pub(crate) fn continued_by(
        &self,
        question: &Question<'_>,
        domains: &[Suffix],
        now: Instant,
    ) -> Option<u16> {
        let mut recent = self.0.iter().rev().take_while(|miss| now - miss.at < SEARCH_TIME);
        let miss =
            recent.find(|miss| miss.rtype == question.rtype && miss.leads_to(&question.name, domains))?;
        Some(miss.rcode)
    }
}

impl Miss {
    fn leads_to(&self, name: &QuestionName, domains: &[Suffix]) -> bool {
        // The user has typed the full name, and the device has appended any of its domains.
        if name.wire().strip_prefix(&self.labels[..]).is_some_and(|rest| rest.len() > 1) {
            return true;
        }

        // The user has typed a short name, and the device has first appended `internal` or `NETWORK.internal`.
        let without_internal = split_last(&self.labels).0;
        let without_network = split_last(without_internal).0;
        let mut typed = domains.iter().filter_map(|domain| name.strip(domain));
        typed.any(|typed| !typed.is_empty() && (typed == without_internal || typed == without_network))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{rcode, rtype};

    fn query(name: &str, rtype: u16) -> Vec<u8> {
        let header = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        [&header, Suffix::parse(name).unwrap().wire(), &rtype.to_be_bytes(), &[0, 1]].concat()
    }

    #[test]
    fn only_the_next_steps_of_a_recent_search_are_recognized() {
        let start = Instant::now();
        let domains = [Suffix::parse("example.com").unwrap()];
        let mut misses = RecentMisses::default();
        for name in ["vault.shop.internal", "nas.internal"] {
            misses.note(&Question::parse(&query(name, rtype::A)).unwrap(), rcode::NXDOMAIN, start);
        }

        for (name, rtype, after_s, expected) in [
            ("Vault.example.com", rtype::A, 11, true),
            ("nas.example.com", rtype::A, 0, true),
            ("vault.shop.internal.hotel.example", rtype::A, 0, true),
            ("vault.example.com", rtype::A, 12, false),
            ("vault.example.com", rtype::TXT, 0, false),
            ("vault.example.org", rtype::A, 0, false),
            ("www.example.com", rtype::A, 0, false),
            ("example.com", rtype::A, 0, false),
            ("nas.internal", rtype::A, 0, false),
        ] {
            let query = query(name, rtype);
            let found = misses.continued_by(
                &Question::parse(&query).unwrap(),
                &domains,
                start + Duration::from_secs(after_s),
            );
            assert_eq!(found.is_some(), expected, "{name} after {after_s} s");
        }
    }
}
