//! Lets one `warren up` change the host at a time. After a broken SSH connection, that of `warren hosts add` may still
//! run when the user tries again.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use super::pause;
use super::progress::Progress;

/// The command goes ahead after this time, because any user could hold the name.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for this command's turn, which lasts until the result is dropped. The lock is the name of an abstract socket,
/// so that no file stays behind.
pub fn wait(progress: &mut Progress) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name("warren-up").ok()?;
    loop {
        match UnixDatagram::bind_addr(&name) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && progress.elapsed() < TIMEOUT => {}
            result => return result.ok(),
        }
        progress.waits_for("waiting for another `warren up`");
        pause(Duration::from_millis(50));
    }
}
