//! `warren up`, `down` and `hosts add` finish their job when they are run again. strace kills the first run at each of its
//! steps in turn: at every `fsync`, which ends a change on disk, or at every `write` to the other machine.

use tests::machines::machine::Machine;
use tests::machines::ssh;
use tests::{Lab, process};

/// More steps than any command has.
const STEPS_MAX: usize = 100;
/// Prints what is left of warren.
const LEFTOVERS: &str = "find /etc/systemd/system /etc/warren /var/lib/warren /opt/cni /usr/local/lib/netavark -path '*warren*' \
                         -not -path /etc/warren; systemctl list-units --no-legend --state=active 'warren*'";

fn machine(lab: &Lab, name: &str, number: u8) -> Machine {
    process::need(&["strace"]);
    let machine = Machine::boot(name, |_| (), &[(&process::warren(), "/usr/local/bin/warren")]);
    machine.connect(lab, number);
    machine
}

/// Kills `warren ARGUMENTS` at this step, and runs it again. Returns false if it has fewer steps.
#[track_caller]
fn interrupt_and_repeat(machine: &Machine, arguments: &str, call: &str, step: usize) -> bool {
    eprintln!("warren {arguments:.9}, killed at {call} {step}");
    let strace = format!("strace -o /dev/null -e trace={call} -e inject={call}:signal=KILL:when={step}");
    let first = machine.run(&format!("{strace} warren {arguments}; exit $?"));
    if first.code == 0 {
        return false;
    }
    assert_eq!(first.code, 137, "{first:?}");

    let second = machine.run(&format!("warren {arguments}"));
    assert!(second.code == 0 || second.stderr.contains("this host is not in a region"), "{second:?}");
    true
}

/// Runs `round` for each step, until it returns false.
fn for_each_step(round: impl Fn(usize) -> bool) {
    let steps = (1..=STEPS_MAX).take_while(|step| round(*step)).count();
    assert!((10..STEPS_MAX).contains(&steps), "{steps} steps");
}

#[track_caller]
fn assert_up(machine: &Machine) {
    machine
        .run("systemctl is-enabled warren && warren status --check && warren network inspect private")
        .ok();
}

#[test]
fn a_new_region_and_its_end() {
    let lab = Lab::new("again");
    let a = machine(&lab, "host-a", 1);
    let before = a.run(LEFTOVERS).stdout;

    for_each_step(|step| {
        let has_more_up = interrupt_and_repeat(&a, "up", "fsync", step);
        assert_up(&a);
        let has_more_down = interrupt_and_repeat(&a, "down --yes", "fsync", step);
        assert_eq!(a.run(LEFTOVERS).stdout, before);
        has_more_up || has_more_down
    });

    a.run("warren up && warren network rm private && warren up && ! warren network inspect private").ok();
}

#[test]
fn a_join_with_one_token() {
    let lab = Lab::new("again");
    let a = machine(&lab, "host-a", 1);
    let b = machine(&lab, "host-b", 2);
    a.run("warren up").ok();

    for_each_step(|step| {
        let has_more =
            interrupt_and_repeat(&b, &format!("up {}", a.run("warren invite").token()), "fsync", step);
        assert_up(&b);
        // Each request to the agent has a connection of its own.
        interrupt_and_repeat(&b, "down --yes", "connect", step);
        has_more
    });
}

#[test]
fn an_addition_over_ssh() {
    let lab = Lab::new("again");
    let a = machine(&lab, "host-a", 1);
    let b = machine(&lab, "host-b", 2);
    ssh::admit(&a, &b);
    a.run("warren up").ok();

    for_each_step(|step| {
        let has_more = interrupt_and_repeat(&a, "hosts add root@192.0.2.2", "write", step);
        assert_up(&b);
        b.run("warren down --yes").ok();
        has_more
    });
}
