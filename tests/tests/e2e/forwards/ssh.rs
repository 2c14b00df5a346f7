//! `warren forward` in an SSH session.

use tests::clients::traffic::{Echo, ask_tcp};
use tests::machines::machine::{Init, Machine};
use tests::machines::ssh;
use tests::wait::pause;
use tests::{Lab, eventually, process, seconds, want};

#[track_caller]
fn wait_for_port(machine: &Machine, port: u16, is_open: bool) {
    eventually(seconds(20), &format!("port {port} leads to the server: {is_open}"), || {
        let greeting = machine.netns().enter(|| ask_tcp(([127, 0, 0, 1], port).into(), b"x"));
        want(greeting.is_ok() == is_open, greeting)
    });
}

#[test]
fn a_forward_ends_with_its_ssh_session_unless_it_was_told_to_stay() {
    let lab = Lab::new("forward-ssh");
    let host = Machine::boot("host-a", |_| (), &[(&process::warren(), "/usr/local/bin/warren")]);
    let laptop = Machine::start(Init::Nothing, "laptop", |_| (), &[]);
    host.connect(&lab, 1);
    laptop.connect(&lab, 2);
    ssh::admit(&laptop, &host);
    laptop.run("echo 192.0.2.1 host-a >>/etc/hosts").ok();
    let _server = Echo::serve(&host.netns(), "db", 9000);
    host.run("warren up && warren network create shop && warren expose -d --network shop db 5432=9000").ok();

    let guide = include_str!("../../../../docs/guides/forward.md");
    let line = guide.lines().find_map(|line| line.strip_prefix("laptop$ ")).unwrap();
    let without_terminal = line.replace("-t ", "");
    for (command, stays) in [
        (line.replace("-t ", "-tt "), false),
        (without_terminal.clone(), false),
        (without_terminal.replace("host-a ", "pi@host-a sudo "), false),
        (without_terminal.replace("host-a ", "host-a nohup "), true),
        (without_terminal.replace("host-a ", "host-a systemd-run --pipe -p ReadOnlyPaths=/run "), true),
    ] {
        let pid = laptop.run(&format!("{command} </dev/null >/tmp/ssh.log 2>&1 & echo $!")).stdout;
        wait_for_port(&laptop, 5432, true);
        laptop.run(&format!("kill {pid}")).ok();
        wait_for_port(&laptop, 5432, false);

        if stays {
            pause(seconds(3));
            wait_for_port(&host, 7001, true);
            host.run("warren detach --network shop forward-$(pgrep -f '^[^ ]*warren forward')").ok();
        }
        wait_for_port(&host, 7001, false);
    }
}
