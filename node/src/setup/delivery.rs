//! Brings warren to another machine. A new binary waits beside the installed one until all checks have passed.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use node_state::error::{Error, ErrorKind};
use node_state::text::size;
use semver::Version;

use super::download;
use super::inspection::Inspection;
use super::ssh::{Shell, ShellOutput, quote, script_command};

/// What `warren version` prints.
pub const VERSION: &str = concat!("warren ", env!("CARGO_PKG_VERSION"), " (", env!("WARREN_COMMIT"), ")");
const BYTES_MAX: u64 = 1 << 30;
const FIND_PROGRAM: &str = include_str!("scripts/find-program.sh");

/// The script that runs `warren up` on a machine without systemd.
pub const UP_WITHOUT_SYSTEMD: &str = include_str!("scripts/up-without-systemd.sh");

/// A binary on this machine.
pub struct LocalBinary {
    bytes: Vec<u8>,
    /// As `uname -m` prints it, if it is one that warren is tested on.
    architecture: Option<&'static str>,
    is_own: bool,
}

/// warren on the other machine.
pub struct Delivery {
    /// Where it is, or will be.
    pub path: String,
    /// The version that was there.
    pub before: Option<String>,
    /// The path and the version of a binary that is to take its place.
    pub waiting: Option<(String, String)>,
    pub machine: Inspection,
}

impl LocalBinary {
    /// Reads this file, or the running binary.
    pub fn read(chosen: Option<&Path>) -> Result<LocalBinary, Error> {
        let (path, mut bytes) = (chosen.unwrap_or(Path::new("/proc/self/exe")), Vec::new());
        let hint = "--binary takes a binary of warren, such as target/dist/warren-aarch64 from `make dist`";
        let unreadable =
            |error| Error::invalid(format!("cannot read {}: {error}", path.display())).hint(hint);
        let mut file = File::open(path).map_err(unreadable)?.take(20);
        file.read_to_end(&mut bytes).map_err(unreadable)?;
        // The field e_machine of the ELF header.
        let architecture = match bytes.strip_prefix(b"\x7fELF").and_then(|header| header.get(14..)) {
            Some([62, 0]) => Some("x86_64"),
            Some([183, 0]) => Some("aarch64"),
            Some(_) => None,
            None => {
                return Err(Error::invalid(format!("{} is not a Linux program", path.display())).hint(hint));
            }
        };
        file.set_limit(BYTES_MAX);
        file.read_to_end(&mut bytes).map_err(unreadable)?;
        Ok(LocalBinary { bytes, architecture, is_own: chosen.is_none() })
    }

    /// Copies the binary, and checks that it starts. Returns its version.
    fn copy(&self, shell: &mut Shell, to: &str, note: fn(&str)) -> Result<String, Error> {
        let (name, theirs) = (shell.name.clone(), shell.run("uname -m")?.stdout);
        let hint = match &*theirs {
            "x86_64" | "aarch64" => {
                format!("run `make dist` in warren's source, and add `--binary target/dist/warren-{theirs}`")
            }
            _ => "warren needs a 64-bit system, x86-64 or arm64".to_owned(),
        };
        if let Some(ours) = self.architecture.filter(|ours| *ours != theirs) {
            if let Some(url) = download::release_url()
                && self.is_own
                && ["x86_64", "aarch64"].contains(&theirs.as_str())
            {
                return copy_from_release(url, &theirs, shell, to, note);
            }
            return Err(
                Error::conflict(format!("{name} is {theirs}, but the binary is for {ours}")).hint(hint)
            );
        }
        let (file, size) = (quote(to), size(self.bytes.len() as u64));
        note(&format!("copying warren to {name} ({size})"));
        shell.run(&format!("mkdir -p \"$(dirname {file})\""))?;
        let copied = shell.upload(&self.bytes, to)?;
        if copied.code != 0 {
            return Err(Error::failed(format!("cannot write {to} on {name}: {}", copied.stderr.join("; ")))
                .hint(format!("that directory has to be writable, with {size} free")));
        }
        let started = shell.run(&format!("chmod 755 {file} && {file} version"))?;
        if started.code != 0 || release(&started.stdout).is_none() {
            let why = match started.stderr.first() {
                Some(line) if line.contains("GLIBC_") => format!("its C library is too old ({line})"),
                Some(line) if started.code == 127 => {
                    format!("it lacks a library that the binary needs ({line})")
                }
                line => line.cloned().unwrap_or("it does not print warren's version".to_owned()),
            };
            return Err(Error::failed(format!("the binary does not start on {name}: {why}")).hint(hint));
        }
        Ok(started.stdout)
    }
}

impl Delivery {
    /// Copies the binary unless the machine has it, and inspects the machine.
    pub fn prepare(
        shell: &mut Shell,
        binary: &LocalBinary,
        may_downgrade: bool,
        note: fn(&str),
    ) -> Result<Delivery, Error> {
        let name = shell.name.clone();
        let path = find_program(shell)?;
        let before = Some(shell.run(&format!("{} version", quote(&path)))?.stdout)
            .filter(|line| release(line).is_some());
        // The machine may have the same commit for another architecture.
        let is_current =
            binary.is_own && before.as_deref() == Some(VERSION) && env!("WARREN_COMMITTED") != "0";
        let mut waiting = None;
        if !is_current {
            let new = format!("{path}.new-{:x}", rand::random::<u32>());
            let version = binary.copy(shell, &new, note)?;
            waiting = (shell.run(&format!("cmp -s {} {}", quote(&new), quote(&path)))?.code != 0)
                .then_some((new, version));
        }
        if let Some(version) = waiting
            .iter()
            .map(|(_, new)| new)
            .chain(&before)
            .next()
            .filter(|of| release(of) < Some(Version::new(0, 5, 0)))
        {
            return Err(Error::invalid(format!(
                "the binary is {version}, but this command needs 0.5.0 or newer"
            ))
            .hint("choose a newer one"));
        }
        let machine = inspect(shell, waiting.as_ref().map_or(&path, |(new, _)| new))?;
        if let (Some((_, new)), Some(old)) = (&waiting, &before) {
            let committed = inspect(shell, &path).map_or(0, |of| of.committed);
            if (release(old), committed) > (release(new), machine.committed) && !may_downgrade {
                return Err(Error::conflict(format!("{name} has {old}, which is newer than {new}"))
                    .hint("upgrade this host first, or add --downgrade"));
            }
            if path.starts_with("/usr/bin/") || path.starts_with("/nix/") {
                return Err(Error::conflict(format!("{name} has {old} from a package, and this is {new}"))
                    .hint("install the package of this version there, and run this command again"));
            }
        }
        // On Fedora CoreOS, /usr/local is a link.
        let directory = shell.run(&format!("cd \"$(dirname {})\" && pwd -P", quote(&path)))?.stdout;
        let resolved = Path::new(&directory).join(Path::new(&path).file_name().unwrap_or_default());
        let resolved = resolved.to_string_lossy();
        let other = machine.agent.as_ref().filter(|agent| !agent.to_string_lossy().starts_with(&*resolved));
        if let Some(other) = other.filter(|_| waiting.is_some()) {
            return Err(Error::conflict(format!(
                "the agent on {name} runs from {}, not from {path}",
                other.display()
            ))
            .hint("replace that file and run `warren up` there, or stop that agent"));
        }
        Ok(Delivery { path, before, waiting, machine })
    }

    /// Puts the new binary in place. A running agent keeps the old one until it restarts.
    pub fn install(&self, shell: &mut Shell) -> Result<(), Error> {
        let Some((new, _)) = &self.waiting else { return Ok(()) };
        let (new, path) = (quote(new), quote(&self.path));
        let moved = shell.run(&format!("sync {new}; mv -f {new} {path} && sync \"$(dirname {path})\""))?;
        if moved.code == 0 { Ok(()) } else { Err(failure(shell, &moved)) }
    }
}

/// Like [`LocalBinary::copy`], with this version's binary for another architecture.
fn copy_from_release(
    url: &str,
    architecture: &str,
    shell: &mut Shell,
    to: &str,
    note: fn(&str),
) -> Result<String, Error> {
    note(&format!("downloading warren for {architecture} from {url}"));
    let binary =
        LocalBinary { bytes: download::binary(url, architecture)?, architecture: None, is_own: false };

    let version = binary.copy(shell, to, note)?;
    if version != VERSION {
        return Err(Error::conflict(format!("{url} has {version}, but this is {VERSION}"))
            .hint("upgrade this host first, or choose a binary with --binary"));
    }
    Ok(version)
}

fn find_program(shell: &mut Shell) -> Result<String, Error> {
    let found = shell.run(&script_command(&format!("{FIND_PROGRAM}find_program"), ""))?;
    if found.code == 0 { Ok(found.stdout) } else { Err(failure(shell, &found)) }
}

/// The release in the output of `warren version`. A release candidate counts as its release.
fn release(line: &str) -> Option<Version> {
    let word = line.strip_prefix("warren ")?.split(' ').next()?;
    let version = Version::parse(word).ok()?;
    Some(Version::new(version.major, version.minor, version.patch))
}

/// Inspects the machine with the binary at `path`.
pub fn inspect(shell: &mut Shell, path: &str) -> Result<Inspection, Error> {
    let inspected = shell.run(&format!("{} hosts inspect-machine", quote(path)))?;
    serde_json::from_str(&inspected.stdout).map_err(|_| failure(shell, &inspected))
}

/// The error that a command on the other machine has printed.
pub fn failure(shell: &Shell, output: &ShellOutput) -> Error {
    let after = |word| output.stderr.iter().find_map(|line| line.strip_prefix(word));
    let why = after("error: ").or(output.stderr.last().map(String::as_str));
    let why = why.map_or_else(|| format!("a command has ended with code {}", output.code), str::to_owned);
    let kind =
        ErrorKind::API.into_iter().find(|kind| kind.exit_code() == output.code).unwrap_or(ErrorKind::Failed);
    Error {
        hint: after("hint: ").map(|hint| format!("on {}: {hint}", shell.name)),
        ..Error::new(kind, format!("on {}: {why}", shell.name))
    }
}
