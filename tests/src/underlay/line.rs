//! A line with delay, loss, reordering, a rate and a queue. Threads carry its frames between two TAP devices, so the
//! kernel needs no netem.

mod direction;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::direction::Direction;
pub use self::direction::{LineQueue, LineShape};
use crate::host::{Host, lock};
use crate::netns::Netns;
use crate::wait::clock;

/// How soon the threads of a dropped line end.
const POLL_MAX: Duration = Duration::from_millis(200);

/// A line. Dropping it cuts it.
pub struct Line([Arc<Mutex<Direction>>; 2]);

impl Line {
    /// Puts a line between a switch and whatever is plugged into its port with this number.
    #[track_caller]
    pub fn insert(switch: &Netns, port: u8, shape: LineShape) -> Line {
        switch.run(&format!("ip link add line{port} up type bridge mcast_snooping 0"));
        let [near, far] = [("near", &*format!("line{port}")), ("far", "br0")].map(|(end, bridge)| {
            let device = switch.enter(|| open_tap(&format!("{end}{port}"))).expect("/dev/net/tun works");
            switch.run(&format!("ip link set {end}{port} master {bridge} txqueuelen 5000 up"));
            Arc::new(device)
        });
        switch.run(&format!("ip link set p{port} master line{port}"));
        Line([(near.clone(), far.clone(), 1), (far, near, 2)].map(|(from, to, seed)| {
            let direction = Arc::new(Mutex::new(Direction::new(shape, seed, clock())));
            let carried = Arc::downgrade(&direction);
            std::thread::spawn(move || carry(&from, &to, &carried));
            direction
        }))
    }

    /// Puts a line between a host and its lab's switch.
    #[track_caller]
    pub fn insert_before(host: &Host, shape: LineShape) -> Line {
        let port = host.switch_port();
        Line::insert(&port.switch, port.number, shape)
    }

    /// Changes the line.
    pub fn set(&self, shape: LineShape) {
        self.0.iter().for_each(|direction| lock(direction).shape = shape);
    }

    /// The IP packets that have entered the line at either end, and their bytes.
    pub fn packets_and_bytes(&self) -> [u64; 2] {
        let [up, down] = self.0.each_ref().map(|direction| lock(direction).entered);
        [up[0] + down[0], up[1] + down[1]]
    }
}

/// The device has no offloads, so the kernel hands it the frames that a real line would carry.
fn open_tap(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the buffer has the size and the layout of the `ifreq` that this request takes.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, request.as_mut_ptr()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(file) }
}

fn carry(mut from: &File, mut to: &File, direction: &Weak<Mutex<Direction>>) -> io::Result<()> {
    let mut buffer = [0; 2048];
    while let Some(direction) = direction.upgrade() {
        let mut direction = lock(&direction);
        match from.read(&mut buffer) {
            Ok(length) => direction.enter(buffer[..length].to_vec(), clock()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        while let Some(frame) = direction.leave(clock()) {
            _ = to.write(&frame);
        }
        let pause = direction.next_at().map_or(POLL_MAX, |at| at.saturating_duration_since(clock()));
        drop(direction);
        _ = poll(&mut [PollFd::new(&from, PollFlags::IN)], Timespec::try_from(pause).ok().as_ref());
    }
    Ok(())
}
