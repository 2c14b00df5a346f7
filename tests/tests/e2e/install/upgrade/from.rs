//! The tests of each release. `make upgrade-check RELEASE=0.3.0` builds that release, and runs the module `v0_3_0`.

use std::path::PathBuf;

/// A release that can share a region with this commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    V0_2_0,
    V0_3_0,
    V0_4_0,
    V0_5_0,
    V0_6_0,
    V0_7_0,
    V0_8_0,
    V0_9_0,
}

impl Release {
    /// The path in the release's own variable, such as `WARREN_BIN_V0_3_0`.
    pub fn binary(self) -> PathBuf {
        let variable = format!("WARREN_BIN_{self:?}");
        let Some(path) = std::env::var_os(&variable) else {
            panic!("{variable} is not set: run this test with `make upgrade-check RELEASE=…`");
        };
        path.into()
    }
}

mod v0_9_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_9_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_9_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_9_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_9_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_9_0);
    }

    #[test]
    fn no_mix_of_old_and_new_hosts_suspects_an_idle_one() {
        upgrade::links::idle_in_every_mix(Release::V0_9_0);
    }

    #[test]
    fn a_guest_reaches_an_old_host_and_outlasts_a_rollback() {
        upgrade::guests::visit_beside(Release::V0_9_0);
    }

    #[test]
    fn only_a_new_engine_stands_in_and_only_for_a_new_agent() {
        crate::dns::stand_in::handover::mix_with(&Release::V0_9_0.binary());
    }

    #[test]
    fn an_old_host_that_loses_packets_is_named_and_avoided() {
        crate::faults::bad_lines::suffer_loss(|host| {
            if host.name() == "victim" {
                host.install(&Release::V0_9_0.binary());
            }
        });
    }
}

mod v0_8_0 {
    use super::Release;
    use crate::faults::reach;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_8_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_8_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_8_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_8_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_8_0);
    }

    #[test]
    fn a_guest_reaches_an_old_host_and_outlasts_a_rollback() {
        upgrade::guests::visit_beside(Release::V0_8_0);
    }

    fn make_victim_old(host: &tests::Host) {
        if host.name() == "victim" {
            host.install(&Release::V0_8_0.binary());
        }
    }

    #[test]
    fn no_call_fails_while_an_old_agent_is_down() {
        reach::suffer_faults_of_the_agent(make_victim_old);
    }

    #[test]
    fn an_old_host_that_packets_do_not_reach_gets_no_calls() {
        reach::suffer_faults_of_the_path(make_victim_old);
    }

    #[test]
    fn containers_outlast_the_expiry_of_an_old_agent() {
        reach::suffer_a_long_stop(make_victim_old);
    }

    #[test]
    fn old_hosts_follow_a_takeover_and_changes_from_another_host() {
        let lab = tests::Lab::new("platform");
        let hosts = ["a", "b", "c"].map(|name| lab.host(name));
        hosts[0].install(&Release::V0_8_0.binary());
        hosts[2].install(&Release::V0_8_0.binary());
        tests::lab::start(&hosts);

        crate::platform::projects::change_and_remove_elsewhere(&hosts);
        crate::platform::takeover::deploy_beside_other_hosts(&hosts);
    }
}

mod v0_7_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_7_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_7_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_7_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_7_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_7_0);
    }

    #[test]
    fn an_old_hosts_stack_stays_apart_and_its_token_is_withdrawn_after_the_upgrade() {
        upgrade::stacks::separate_and_withdraw(Release::V0_7_0);
    }

    #[test]
    fn a_guest_reaches_an_old_host_and_outlasts_a_rollback() {
        upgrade::guests::visit_beside(Release::V0_7_0);
    }
}

mod v0_6_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_6_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_6_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_6_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_6_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_6_0);
    }

    #[test]
    fn an_old_host_is_named_for_the_catalog_and_internal_networks() {
        upgrade::stacks::name_and_upgrade(Release::V0_6_0);
    }
}

mod v0_5_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_5_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_5_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_5_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_5_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_5_0);
    }

    #[test]
    fn an_old_host_is_named_for_the_catalog_and_internal_networks() {
        upgrade::stacks::name_and_upgrade(Release::V0_5_0);
    }

    #[test]
    fn an_old_host_follows_heirs_and_is_readmitted() {
        upgrade::absence::come_and_go_beside(Release::V0_5_0);
    }
}

mod v0_4_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_4_0);
    }

    #[test]
    fn an_older_agent_refuses_a_limited_host_and_blames_no_other() {
        upgrade::limits::meet_a_limited_host(Release::V0_4_0);
    }
}

mod v0_3_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_3_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_3_0);
    }

    #[test]
    fn hosts_add_upgrades_a_host_under_traffic() {
        upgrade::by_hosts_add(Release::V0_3_0);
    }

    #[test]
    fn no_request_fails_in_a_deploy_beside_an_old_host() {
        upgrade::deploys::deploy_beside(Release::V0_3_0);
    }

    #[test]
    fn links_carry_uploads_at_each_step_of_an_upgrade() {
        upgrade::links::upload_at_each_step(Release::V0_3_0);
    }

    #[test]
    fn an_older_agent_refuses_a_limited_host_and_blames_no_other() {
        upgrade::limits::meet_a_limited_host(Release::V0_3_0);
    }
}

mod v0_2_0 {
    use super::Release;
    use crate::install::upgrade;

    #[test]
    fn hosts_are_upgraded_one_by_one_under_traffic() {
        upgrade::one_by_one(Release::V0_2_0);
    }

    #[test]
    fn old_and_new_hosts_invite_renew_and_revoke_each_other() {
        upgrade::invite_renew_and_revoke(Release::V0_2_0);
    }
}
