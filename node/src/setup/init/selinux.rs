//! SELinux lets systemd run only files with the label of a program. A new file gets the label of its directory, which is not
//! one below /var/lib. A file that was moved keeps the label of its origin, such as a home directory.

use std::fs;
use std::io;
use std::path::Path;

use node_state::error::Error;
use rustix::fs::{XattrFlags, getxattr, setxattr};

const ATTRIBUTE: &str = "security.selinux";
/// A directory with the label of ordinary programs.
const REFERENCE: &str = "/usr/bin";
const LABEL_BYTES_MAX: usize = 1024;

/// Gives a file or directory the label of ordinary programs, unless it has that of any program. Returns whether that has
/// changed it. Does nothing on a system without labels.
pub fn label_as_program(path: &Path) -> io::Result<bool> {
    let Some(wanted) = label_of(Path::new(REFERENCE)) else { return Ok(false) };
    if !is_for_programs(&wanted) || label_of(path).is_some_and(|label| is_for_programs(&label)) {
        return Ok(false);
    }

    setxattr(path, ATTRIBUTE, wanted.as_bytes(), XattrFlags::empty())?;
    Ok(true)
}

/// Names SELinux, if this program's label can be the reason why its service has failed.
pub fn explain_denial(program: &Path) -> Option<Error> {
    let label = label_of(program)?;
    if !is_enforcing() || is_for_programs(&label) {
        return None;
    }

    let program = program.display();
    let label = label.trim_end_matches('\0');
    let message = format!(
        "systemd cannot start the agent: SELinux is enforcing, and the label of {program} is {label}, which is not that of a program"
    );
    let hint = format!(
        "run `chcon -t bin_t {program}`, or install warren on a file system that can store this label"
    );
    Some(Error::failed(message).hint(hint))
}

fn is_enforcing() -> bool {
    fs::read_to_string("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.trim() == "1")
}

/// With the zero byte at its end, if it has one.
fn label_of(path: &Path) -> Option<String> {
    let mut buffer = [0; LABEL_BYTES_MAX];
    let length = getxattr(path, ATTRIBUTE, &mut buffer[..]).ok()?;
    String::from_utf8(buffer[..length].to_vec()).ok()
}

/// A type that ends in `_exec_t` comes from an operator's policy. `node/dist/fallback` has the same rule.
fn is_for_programs(label: &str) -> bool {
    let kind = label.trim_end_matches('\0').split(':').nth(2).unwrap_or_default();
    kind == "bin_t" || kind.ends_with("_exec_t")
}
