//! What the agents of each release can do. Pure.

use semver::Version;

/// Something that the agents of early releases cannot do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ability {
    /// Rules, and stable addresses for a whole network.
    Rules,
    /// A stable address for a single app: `warren.balance=always`.
    StableApps,
    /// Confirming that a revocation is in force.
    ConfirmRevocations,
    /// Accepting limited hosts.
    Limits,
    /// Internal networks.
    Internal,
    /// Describing containers for the catalog.
    Catalog,
    /// Listing and withdrawing invitations.
    ListInvitations,
    /// Storing the access lists of other hosts.
    AccessLists,
    /// Reading short digests, and calling a late remote host in time.
    LeanRounds,
}

impl Ability {
    fn first_release(self) -> Version {
        match self {
            Ability::Rules => Version::new(0, 3, 0),
            Ability::StableApps | Ability::ConfirmRevocations => Version::new(0, 4, 0),
            Ability::Limits => Version::new(0, 5, 0),
            Ability::Internal | Ability::Catalog => Version::new(0, 7, 0),
            Ability::ListInvitations => Version::new(0, 8, 0),
            Ability::AccessLists => Version::new(0, 9, 0),
            Ability::LeanRounds => Version::new(0, 10, 0),
        }
    }

    /// Whether every agent that can have a limit has the ability.
    pub(super) fn comes_with_limits(self) -> bool {
        self.first_release() <= Ability::Limits.first_release()
    }

    /// Whether an agent of this release has the ability. A release that is not a version counts as a later one.
    pub(super) fn is_in_release(self, release: &str) -> bool {
        let Ok(version) = Version::parse(release) else { return true };
        // A release candidate has the abilities of its release.
        Version::new(version.major, version.minor, version.patch) >= self.first_release()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_versions() {
        for release in ["0.1.0", "0.4.0", "0.4.1"] {
            assert!(!Ability::Limits.is_in_release(release), "{release}");
        }
        for release in ["0.5.0-rc.1", "0.5.0", "0.10.0", "1.0.0", "nightly"] {
            assert!(Ability::Limits.is_in_release(release), "{release}");
        }
    }
}
