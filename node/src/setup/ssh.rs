//! A root shell on another machine, over one connection of the user's `ssh`.
//!
//! Commands travel on standard input, a line each. So prompts come once, secrets are in no command line, and the login shell
//! sees only [`LOOP`], which fish and csh read as sh does.

use std::env;
use std::io::{BufRead as _, BufReader, Read as _, Take, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use node_state::error::Error;

const LOOP: &str = r#"while read -r line; do eval "$line"; done"#;
/// They override the user's configuration, but not the user's arguments.
const OPTIONS: [&str; 6] = [
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "ConnectTimeout=20",
    "ServerAliveInterval=10",
];
/// The other machine is not trusted.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The arguments of `ssh`.
pub struct SshTarget {
    pub destination: String,
    pub options: Vec<String>,
}

/// An open connection. The other side's shell ends when this is dropped.
pub struct Shell {
    /// The machine, as the user has named it.
    pub name: String,
    ssh: Child,
    output: BufReader<Take<ChildStdout>>,
    /// What `ssh` has written to standard error.
    complaints: mpsc::Receiver<String>,
    /// Starts the lines that separate outputs.
    mark: String,
}

/// The result of a command.
pub struct ShellOutput {
    pub code: u8,
    pub stdout: String,
    pub stderr: Vec<String>,
}

/// Makes one word of a shell command. Control characters are left out, because a line break would end the command.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace(char::is_control, "").replace('\'', r"'\''"))
}

/// A command of one line that runs a script in the current shell. `arguments` are quoted words.
pub fn script_command(script: &str, arguments: &str) -> String {
    let escaped = script.replace('\\', r"\\").replace('\n', r"\n");
    format!("set -- {arguments}; eval \"$(printf %b {})\"", quote(&escaped))
}

/// Runs this command again as root. Returns only if that fails.
pub fn start_over_with_sudo() -> std::io::Error {
    let mut sudo = Command::new("sudo");
    sudo.args(env::var_os("SSH_AUTH_SOCK").map(|_| "--preserve-env=SSH_AUTH_SOCK"));
    env::current_exe().map_or_else(|error| error, |own| sudo.arg(own).args(env::args_os().skip(1)).exec())
}

/// `ssh` takes a port only in a URI, and no IPv6 address there.
fn split_port(destination: &str) -> (String, Option<&str>) {
    let plain = destination.trim_start_matches("ssh://").trim_end_matches('/');
    let parts = plain.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    (parts.map_or(plain, |(host, _)| host).replace(['[', ']'], ""), parts.map(|(_, port)| port))
}

impl SshTarget {
    /// Under `sudo warren hosts add`, the keys and the configuration are those of the user, not of root.
    fn command(&self, mode: &str) -> Command {
        let mut ssh = Command::new("ssh");
        let id = |name| env::var(name).ok()?.parse().ok();
        let is_sudos = env::var("SUDO_COMMAND").is_ok_and(|line| line.contains(" add "));
        if let (true, Some(user), Some(group)) = (is_sudos, id("SUDO_UID"), id("SUDO_GID")) {
            ssh.uid(user).gid(group).env_remove("HOME");
        }
        let (destination, port) = split_port(&self.destination);
        ssh.args(&self.options).args(OPTIONS.iter().flat_map(|option| ["-o", option]));
        ssh.args(port.map(|port| format!("-p{port}"))).args([mode, "--", &destination]);
        ssh
    }

    /// The name or address that `ssh` connects to, after its configuration.
    pub fn host_name(&self) -> Option<String> {
        let settings = self.command("-G").output().ok()?.stdout;
        String::from_utf8_lossy(&settings)
            .lines()
            .find_map(|line| Some(line.strip_prefix("hostname ")?.to_owned()))
    }

    /// Logs in. `note` shows the messages of `ssh`.
    pub fn open(&self, note: fn(&str)) -> Result<Shell, Error> {
        let mut ssh = self.command("-T");
        ssh.arg(format!("sh -c '{LOOP}'"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut ssh = ssh.spawn().map_err(|error| {
            Error::failed(format!("cannot run ssh: {error}"))
                .hint("install OpenSSH's client, or use `warren invite`")
        })?;
        let (stdout, stderr) = ssh.stdout.take().zip(ssh.stderr.take()).expect("both are piped");
        let (complain, complaints) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr.take(OUTPUT_BYTES_MAX)).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim().to_owned();
                if !line.is_empty() {
                    note(&line);
                    _ = complain.send(line);
                }
            }
        });
        let (name, mark) = (self.destination.clone(), format!("warren-{:x}", rand::random::<u64>()));
        let mut shell =
            Shell { name, ssh, output: BufReader::new(stdout.take(OUTPUT_BYTES_MAX)), complaints, mark };
        // This also skips what login scripts print.
        let mut printed = None;
        if shell.run_with("true", &mut |line| printed = Some(line.to_owned())).is_err() {
            let last =
                std::iter::from_fn(|| shell.complaints.recv_timeout(Duration::from_secs(1)).ok()).last();
            let why = printed.or(last).unwrap_or("ssh has ended".to_owned());
            return Err(Error::unavailable(format!("cannot log in to {}: {why}", shell.name))
                .hint("check that `ssh` gets a shell there; its options go after `--`. Without SSH, use `warren invite`"));
        }
        Ok(shell)
    }
}

impl Shell {
    /// Uses `sudo` unless the user is root, and asks for its password if it wants one.
    pub fn become_root(&mut self) -> Result<(), Error> {
        if self.run("id -u")?.stdout != "0" {
            if self.run("command -v sudo")?.code != 0 {
                return Err(self.not_root("it has no sudo"));
            }
            self.start_sudo()?;
        }

        // A shell that dies of a signal does not clean up.
        self.send(
            "cd /; umask 022; export LC_ALL=C PATH=\"$PATH:/usr/sbin:/sbin\"; trap exit HUP PIPE TERM\n",
        )
    }

    /// Replaces the shell with one that sudo has started.
    fn start_sudo(&mut self) -> Result<(), Error> {
        let mark = self.mark.clone();
        self.send(format!(
            "exec env LC_ALL=C sudo -S -p \"$(printf '{mark} password\\n ')\" sh -c 'echo {mark} root; {LOOP}' 2>&1\n"
        ))?;

        let mut prompt = format!("[sudo] password on {}: ", self.name);
        let mut last_message = "sudo has ended".to_owned();
        while let Ok(line) = self.read_line() {
            match line.split_once(&mark) {
                Some((_, " root")) => return Ok(()),
                Some(_) => {
                    let password = rpassword::prompt_password(&prompt).map_err(|_| {
                        self.not_root("sudo wants a password, and there is no terminal to ask on")
                    })?;
                    self.send(password + "\n")?;
                    prompt = format!("That was wrong. [sudo] password on {}: ", self.name);
                }
                None if line.trim().is_empty() => {}
                None => line.trim().clone_into(&mut last_message),
            }
        }

        if last_message.contains("incorrect") {
            return Err(Error::permission_denied(format!(
                "cannot become root on {}: wrong sudo password",
                self.name
            ))
            .hint("run this again, and type the password of the user that you log in as"));
        }
        Err(self.not_root(&last_message))
    }

    fn not_root(&self, why: &str) -> Error {
        Error::permission_denied(format!("cannot become root on {}: {why}", self.name))
            .hint("log in as root, or as a user who may run any command with sudo, without `requiretty`")
    }

    /// Runs a command.
    pub fn run(&mut self, command: &str) -> Result<ShellOutput, Error> {
        self.run_with(command, &mut |_| ())
    }

    /// Like [`run`](Self::run), and passes on each line of standard error at once.
    pub fn run_with(&mut self, command: &str, on_stderr: &mut dyn FnMut(&str)) -> Result<ShellOutput, Error> {
        self.start(&format!("exec </dev/null; {command}"))?;
        self.finish(on_stderr)
    }

    /// Writes a file, which is removed when the connection ends.
    pub fn upload(&mut self, bytes: &[u8], path: &str) -> Result<ShellOutput, Error> {
        let (path, length) = (quote(path), bytes.len());
        self.send(format!("upload={path}; trap 'rm -f \"$upload\"' EXIT\n"))?;
        // Bytes that are left unread would run as commands. So they are drained after a failed write, or the shell ends.
        self.start(&format!(
            "{{ head -c {length} || kill $$; }} | {{ cat >{path} || {{ cat >/dev/null; false; }}; }} && [ $(wc -c <{path}) = {length} ]"
        ))?;
        self.send(bytes)?;
        self.finish(&mut |_| ())
    }

    fn start(&mut self, command: &str) -> Result<(), Error> {
        let mark = &self.mark;
        self.send(format!(
            "{{ out=$(exec 2>&3 3>&-; {command}); }} 3>&1; printf '\\n{mark} %s\\n%s\\n{mark}\\n' $? \"$out\"\n"
        ))
    }

    fn finish(&mut self, on_stderr: &mut dyn FnMut(&str)) -> Result<ShellOutput, Error> {
        let (mut code, mut stdout, mut stderr) = (None, Vec::new(), Vec::new());
        loop {
            let line = self.read_line()?;
            match (line.strip_prefix(&self.mark), code) {
                (Some(_), Some(code)) => return Ok(ShellOutput { code, stdout: stdout.join("\n"), stderr }),
                (Some(number), None) => code = Some(number.trim().parse().unwrap_or(1)),
                (None, Some(_)) => stdout.push(line),
                (None, None) if line.is_empty() => {}
                (None, None) => {
                    on_stderr(&line);
                    stderr.push(line);
                }
            }
        }
    }

    fn send(&mut self, bytes: impl AsRef<[u8]>) -> Result<(), Error> {
        self.ssh
            .stdin
            .as_mut()
            .and_then(|input| input.write_all(bytes.as_ref()).ok())
            .ok_or_else(|| self.broken())
    }

    fn read_line(&mut self) -> Result<String, Error> {
        let mut line = Vec::new();
        self.output
            .read_until(b'\n', &mut line)
            .ok()
            .filter(|length| *length > 0)
            .ok_or_else(|| self.broken())?;
        Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
    }

    fn broken(&self) -> Error {
        Error::unavailable(format!("the connection to {} has broken", self.name))
            .hint("run this command again: it goes on where it has stopped")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        drop(self.ssh.stdin.take());
        // Give the other side two seconds to clean up.
        for _ in 0..100 {
            if !matches!(self.ssh.try_wait(), Ok(None)) {
                return;
            }
            super::pause(Duration::from_millis(20));
        }
        _ = self.ssh.kill();
        _ = self.ssh.wait();
    }
}

#[cfg(test)]
#[path = "../../../tests/src/needs.rs"]
mod needs;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_stays_one_word() {
        let text = r#"a b'; echo "$(id)" `id` \ *'"#;
        let printed =
            Command::new("sh").args(["-c", &format!("printf %s {}", quote(text))]).output().unwrap();
        assert_eq!((&printed.stdout[..], &*quote("a\nb")), (text.as_bytes(), "'ab'"));
    }

    #[test]
    fn a_destination_may_have_a_port() {
        needs::need(&["ssh"]);
        for (destination, host) in [
            ("pi@home.example", "home.example"),
            ("pi@home.example:2222", "home.example"),
            ("ssh://home.example", "home.example"),
            ("ssh://pi@home.example:2222", "home.example"),
            ("pi@2001:db8::1", "2001:db8::1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("pi@[2001:db8::1]:2222", "2001:db8::1"),
        ] {
            let target = SshTarget { destination: destination.into(), options: vec!["-Fnone".into()] };
            assert_eq!(target.host_name().as_deref(), Some(host), "{destination}");
            assert_eq!(split_port(destination).1, destination.ends_with("2222").then_some("2222"));
        }
    }
}
