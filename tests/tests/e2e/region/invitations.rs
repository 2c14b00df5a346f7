//! Listing and withdrawing invitations. Comments name the public reports about other products that a check repeats.

use serde_json::json;
use tests::Lab;
use tests::machines::machine::{Init, Machine};

fn machine(lab: &Lab, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, name);
    machine.connect(lab, number);
    machine
}

#[test]
fn a_token_admits_hosts_until_it_is_withdrawn() {
    let lab = Lab::new("withdraw");
    let issuer = machine(&lab, "issuer", 1);
    let other = machine(&lab, "other", 2);
    let runner = machine(&lab, "runner", 3);
    other.warren(&format!("up {}", issuer.warren("up").token())).ok();
    let token = issuer.warren("invite --ephemeral --uses 1000 --ttl 30d --network private").token();
    runner.warren(&format!("up {token}")).ok();
    let first_name = runner.status()["host"].clone();

    // k0s#617, vault#475
    let listing = other.warren("invite ls -o json");
    let [row] = &listing.rows()[..] else { panic!("one invitation is open: {listing:?}") };
    let id = &row["id"];
    assert_eq!(json!([row["used_by"], row["networks"]]), json!([[first_name], ["private"]]));
    assert!(!listing.stdout.contains(&token));
    runner.warren(&format!("invite rm {id}")).refused(5, &["limited host"]);

    // The control: a revocation alone does not keep the machine out.
    let revoked = issuer.warren(&format!("region revoke {first_name} -o json"));
    assert_eq!(revoked.json()["open_invitations"], json!([id]));
    runner.warren("down --yes").ok();
    runner.warren(&format!("up {token}")).ok();
    let second_name = runner.status()["host"].clone();

    other.run(revoked.stderr.split('`').nth(1).unwrap()).ok();
    assert_eq!(other.warren(&format!("invite ls {id} -o json")).json(), json!([first_name, second_name]));
    assert!(other.warren("invite ls -o json").rows().is_empty());

    // k3s#6900: a host that has joined does not need its token any more.
    runner.run("systemctl restart warren && warren up").ok();

    // kubernetes#49057
    runner.warren("down --yes").ok();
    runner.warren(&format!("up {token}")).refused(1, &["withdrawn"]);
    issuer.run("systemctl restart warren && warren up --no-token").ok();
    runner.warren(&format!("up {token}")).refused(1, &["withdrawn"]);

    // kubeadm#2287
    issuer.warren(&format!("invite rm {token}")).ok();
    let damaged = issuer.warren(&format!("invite rm {}", &token[..40]));
    assert!(damaged.code == 2 && !damaged.stderr.contains(&token[10..40]), "{damaged:?}");
    issuer.warren("invite rm 0123456789ab").refused(4, &["invite ls --all"]);

    issuer.run("systemctl stop warren.socket warren").ok();
    assert_eq!(other.warren("invite ls").code, 7);
    other.warren(&format!("invite rm {id}")).refused(7, &["may be open on issuer"]);
}
