//! Child processes that never outlive the lab.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

use rustix::process::{Pid, Signal, kill_process};

use crate::needs;
pub use crate::needs::need;

type Job = Box<dyn FnOnce() + Send>;

/// Where a child runs.
pub enum Place {
    /// In this process's namespace.
    Here,
    /// In the given network namespace. The descriptor is closed when the command is dropped.
    In(OwnedFd),
    /// In a new network namespace, which is removed when the child exits.
    New,
}

/// Builds a command that runs in `place` and is killed when its parent exits.
pub fn command(program: &str, place: Place) -> Command {
    if needs::packages(program).is_some() {
        need(&[program]);
    }

    let mut command = Command::new(program);
    for (variable, _) in std::env::vars().filter(|(name, _)| name.starts_with("WARREN_")) {
        command.env_remove(variable);
    }
    let enter = move || match &place {
        Place::Here => Ok(()),
        // SAFETY: a bare system call on a descriptor that `place` owns.
        Place::In(netns) => check(unsafe { libc::setns(netns.as_raw_fd(), libc::CLONE_NEWNET) }),
        // SAFETY: a bare system call.
        Place::New => check(unsafe { libc::unshare(libc::CLONE_NEWNET) }),
    };
    // SAFETY: the closure makes only system calls between fork and exec.
    unsafe {
        command.pre_exec(move || {
            check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL))?;
            enter()
        })
    };
    command
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Starts a long-lived child. PR_SET_PDEATHSIG fires when the forking thread exits, so
/// such children are forked by one thread that never ends.
pub fn spawn(mut command: Command) -> io::Result<Child> {
    static FORKER: OnceLock<Sender<Job>> = OnceLock::new();
    let forker = FORKER.get_or_init(|| {
        let (jobs, queue) = channel::<Job>();
        std::thread::spawn(move || queue.iter().for_each(|job| job()));
        jobs
    });
    let (reply, answer) = channel();
    let job = Box::new(move || drop(reply.send(command.spawn())));
    forker.send(job).expect("the forking thread lives as long as the process");
    answer.recv().expect("the forking thread answers")
}

/// Sends a signal to a child that has not been waited for.
pub fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_raw(child.id() as i32).expect("a child has a pid");
    kill_process(pid, signal).unwrap_or_else(|e| panic!("kill {pid:?}: {e}"));
}

/// The `warren` binary: `WARREN_BIN` if set, otherwise the nearest one in or above this executable's directory.
pub fn warren() -> PathBuf {
    if let Some(path) = std::env::var_os("WARREN_BIN") {
        return path.into();
    }
    let own = std::env::current_exe().expect("this executable has a path");
    // Cargo puts a test into `debug/build/PACKAGE/HASH/out`, and the binaries into `debug`.
    let beside = own.ancestors().skip(1).take(5).map(|dir| dir.join("warren"));
    beside.into_iter().find(|path| path.is_file()).unwrap_or_else(|| {
        panic!("no `warren` beside {}: run `cargo build -p node` first, or set WARREN_BIN", own.display())
    })
}

/// Reports a skipped test on stderr and in the summary of `make test`.
pub fn left_out(test: &str, why: &str) {
    let line = format!("{test}: {why}\n");
    eprint!("SKIPPED {line}");
    let list = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/left-out");
    let list = std::fs::File::options().create(true).append(true).open(list);
    let written = list.and_then(|mut list| std::io::Write::write_all(&mut list, line.as_bytes()));
    written.expect("the list of skipped tests is writable");
}

/// The path of one of PostgreSQL's programs. Debian has only wrappers in `PATH`, and not for all of them.
#[track_caller]
pub fn postgres_program(name: &str) -> String {
    need(&["pg_ctlcluster"]);
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest =
        versions.map(|version| version.path().join("bin").join(name)).filter(|path| path.exists()).max();
    newest.unwrap_or_else(|| panic!("PostgreSQL has no {name}")).display().to_string()
}

/// A child that is killed when this is dropped.
pub struct Background(Child);

impl Background {
    /// Starts `command` with the space-separated `args` appended.
    #[track_caller]
    pub fn start(mut command: Command, args: &str) -> Background {
        command.args(args.split_whitespace());
        let shown = format!("{command:?}");
        Background(spawn(command).unwrap_or_else(|e| panic!("cannot start {shown}: {e}")))
    }

    /// Its process id.
    pub fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    /// Waits until it has exited.
    #[track_caller]
    pub fn wait(&mut self) {
        let has_exited = || crate::want(matches!(self.0.try_wait(), Ok(Some(_))), ());
        crate::eventually(crate::seconds(30), "the process exits", has_exited);
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
