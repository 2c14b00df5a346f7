//! The logins that other installers have stumbled over. Comments name the public reports.

use std::io::Write as _;
use std::process::Stdio;

use tests::machines::machine::Machine;
use tests::{Lab, eventually, process, seconds, want};

use super::{adds, in_a_lan};

/// Runs a command on a terminal, and types an answer at each prompt for a password. Returns the screen.
fn typing(machine: &Machine, command: &str, answers: &[&str]) -> String {
    machine.run("rm -f /screen").ok();
    let mut script = machine.command(&format!("timeout 100 script -qfec '{command}' /screen"));
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let (screen, mut keys) = (|| machine.run("cat /screen").stdout, script.stdin.take().unwrap());
    for (number, answer) in answers.iter().enumerate() {
        eventually(seconds(30), "a prompt appears", || {
            let is_hidden = machine
                .run("for tty in /dev/pts/[0-9]*; do stty -F $tty; done")
                .stdout
                .split_whitespace()
                .any(|flag| flag == "-echo");
            want(screen().matches("password").count() > number && is_hidden, screen())
        });
        writeln!(keys, "{answer}").unwrap();
    }
    assert!(script.wait().unwrap().success(), "{}", screen());
    screen()
}

#[test]
fn passwords_jump_hosts_other_shells_and_noisy_logins() {
    process::need(&["tcsh"]);
    let lab = Lab::new("logins");
    let [a, b] = in_a_lan(&lab);
    // uncloud 104, k3sup 387 and 415: passwords for SSH and for sudo. mutagen 393: a login script that prints.
    let secret = "s3 $(cr\"et";
    b.run(&format!("echo 'pi:{secret}' | chpasswd && sed -i s/NOPASSWD:// /etc/sudoers")).ok();
    b.run(r#"echo 'umask 077; printf "hi\033[2J"; printf "\033[8m\377\n" >&2' >/home/pi/.bashrc"#).ok();
    let command = "NO_COLOR=1 warren hosts add pi@192.0.2.2 -- -o PubkeyAuthentication=no";
    let screen = typing(&a, &format!("{command}; [ $? = 5 ]"), &[secret, "one", "two", "three"]);
    assert!(screen.contains("That was wrong") && screen.contains("wrong sudo password"), "{screen}");
    let screen = typing(&a, command, &[secret, "wrong", secret]);
    assert!(
        screen.contains("Joined lab") && !screen.contains(secret) && !screen.contains('\x1b'),
        "{screen}"
    );
    b.run("sed -i 's/) ALL/) NOPASSWD:ALL/' /etc/sudoers && rm /home/pi/.bashrc").ok();

    // mutagen 366: tcsh. k3sup 304, 400 and 100: a jump host, a port and a forced terminal in the configuration.
    b.run("warren down --yes && rm /usr/local/bin/warren && chsh -s /bin/tcsh pi").ok();
    let config = "Host home\n HostName 127.0.0.1\n Port 2222\n User pi\n ProxyJump root@192.0.2.2\n RequestTTY force\n \
                  RemoteCommand tmux\n ControlMaster auto\n ControlPath ~/.ssh/%C\n ControlPersist 60";
    a.run(&format!("echo '{config}' >>/root/.ssh/config")).ok();
    adds(&a, "home", "Joined lab");

    // The key is that of a user, who types sudo or leaves it out.
    a.run(
        "useradd -m me && cp -r /root/.ssh /home/me && chown -R me /home/me && rm /root/.ssh/* \
           && printf 'me ALL=(ALL) NOPASSWD:ALL\\nDefaults !fqdn\\n' >/etc/sudoers",
    )
    .ok();
    for sudo in ["sudo", ""] {
        let added = a.run(&format!("setpriv --reuid me --regid me --init-groups --reset-env {sudo} warren hosts add pi@192.0.2.2:2222"));
        assert!(added.ok().stdout.contains("Nothing to do"), "{added:?}");
    }
}
