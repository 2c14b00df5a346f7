//! After a crash of all agents, the stored views have a running container's address, but in an outdated record.

use std::fs;
use std::path::PathBuf;

use tests::faults::victim::CalledApp;
use tests::workloads::calls::{CALL_PORT, Caller};
use tests::{Host, Lab, eventually, patience, seconds, wait, want};

use super::handover::{assert_none_failed, wait_for_address};

/// A client on `near` calls `db` on `far`. The witnesses later send a snapshot of what their disks say about `far`.
struct Region {
    client: CalledApp,
    near: Host,
    far: Host,
    witnesses: [Host; 2],
}

impl Region {
    fn start(lab: &Lab) -> Region {
        let mut hosts = lab.region(&["near", "far", "b", "c"]);
        let near = hosts.remove(0);
        let far = hosts.remove(0);
        let witnesses = [hosts.remove(0), hosts.remove(0)];
        let client = CalledApp::start(&near, "client", &[]);

        Region { client, near, far, witnesses }
    }

    fn view_file(&self) -> PathBuf {
        self.near.dir().join("state/view.json")
    }

    /// Stops the witnesses, and returns the present view of `near`. A busy host saves its view only once an hour.
    fn save_views(&self) -> Vec<u8> {
        for witness in &self.witnesses {
            witness.stop_agent();
        }
        self.near.stop_agent();
        let view = fs::read(self.view_file()).unwrap();

        self.near.restart_agent();
        view
    }

    fn wait_for_db(&self, db: &CalledApp) {
        wait_for_address(&self.client, "db", db);
        eventually(seconds(30), "db answers", || {
            self.client.container.ask_tcp(db.attached.address, CALL_PORT).map_err(|error| error.to_string())
        });
        wait::pause(patience(seconds(1)));
    }

    /// Kills the remaining agents while the client calls `db`.
    fn crash(&self, old_view: &[u8]) -> Caller {
        let caller = Caller::start(self.client.container.netns(), vec!["db".to_owned()]);
        self.near.kill_agent();
        self.far.kill_agent();
        fs::write(self.view_file(), old_view).unwrap();
        caller
    }

    /// Starts all agents but that of `far`, and leaves them time to find it dead.
    fn return_with_witnesses(&self) {
        for witness in &self.witnesses {
            witness.start_agent();
        }
        for witness in &self.witnesses {
            witness.wait_hosts(2);
        }
        self.near.restart_agent();
        self.near.wait_hosts(3);

        wait::pause(seconds(8));
    }
}

#[test]
fn a_name_stays_although_the_disks_say_that_its_host_is_drained() {
    let lab = Lab::new("old-drain");
    let region = Region::start(&lab);
    let db = CalledApp::start(&region.far, "db", &[]);
    region.wait_for_db(&db);
    region.far.warren(&["drain", "--host"]).ok();
    let old_view = region.save_views();

    region.far.warren(&["drain", "--host", "--off"]).ok();
    region.wait_for_db(&db);

    let caller = region.crash(&old_view);
    region.return_with_witnesses();
    assert_none_failed(&caller.stop());
}

/// A restarted container usually keeps its address, but it is a new member with a new key.
#[test]
fn a_container_keeps_its_address_although_the_disks_give_it_to_the_former_holder() {
    let lab = Lab::new("old-holder");
    let region = Region::start(&lab);
    let former = CalledApp::start(&region.far, "former", &[]);
    wait_for_address(&region.client, "former", &former);
    let old_view = region.save_views();

    former.container.detach("shop").ok();
    let db = CalledApp::start(&region.far, "db", &["--address", &former.attached.address.to_string()]);
    region.wait_for_db(&db);

    let caller = region.crash(&old_view);
    region.return_with_witnesses();
    assert_none_failed(&caller.stop());

    region.far.restart_agent();
    region.near.wait_hosts(4);
    region.wait_for_db(&db);
}

/// Only kernel WireGuard shows this at once: the engine accepts a former key for a while.
#[test]
fn a_container_stays_reachable_although_the_clients_disk_has_its_former_key() {
    let lab = Lab::new("old-key");
    let region = Region::start(&lab);
    let db = CalledApp::start(&region.far, "db", &[]);
    region.wait_for_db(&db);
    let old_view = region.save_views();

    eventually(seconds(60), "the new agent of near allows a rotation", || {
        let rotation = region.far.warren(&["rotate-keys"]);
        want(rotation.code == 0, rotation.stdout)
    });
    region.wait_for_db(&db);

    let caller = region.crash(&old_view);
    region.near.start_agent();
    region.near.wait_serving();
    wait::pause(seconds(8));

    region.far.restart_agent();
    region.near.wait_hosts(2);
    assert_none_failed(&caller.stop());
}
