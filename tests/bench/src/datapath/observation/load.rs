//! Loads that saturate one core until they are dropped, and whose progress can be read at any time.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use socket2::SockRef;
use tests::process::Background;
use tests::{eventually, seconds, want};

use crate::datapath::{SMALL, TestPath};

/// Limits the data in flight, so that work from one time slice is not counted in the next.
const BUFFER_BYTES: usize = 128 << 10;
const DATAGRAMS_IN_FLIGHT: usize = 64;
/// The nginx configuration. Its access log grows by one byte per request, so the log's size counts the requests.
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; events {}
    http {
        log_format empty ''; access_log access.log empty buffer=8;
        keepalive_requests 100000000; server { listen 80; return 200 ok; }
    }";

pub struct RunningLoad {
    /// The unit of the load's rate.
    pub unit: &'static str,
    source: LoadSource,
}

enum LoadSource {
    Thread { count: Arc<AtomicUsize>, per_unit: f64 },
    Http { log: PathBuf, _processes: [Background; 2] },
}

impl RunningLoad {
    pub fn stream(path: &TestPath) -> io::Result<RunningLoad> {
        let listener = path.to.try_enter(|| TcpListener::bind((path.address, 0)))??;
        let mut sender = path.from.try_enter(|| TcpStream::connect(listener.local_addr()?))??;
        SockRef::from(&sender).set_send_buffer_size(BUFFER_BYTES)?;
        let (mut receiver, _) = listener.accept()?;
        let (data, mut buffer, core) = (vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES], shared_core()?);
        thread::spawn(move || -> io::Result<()> {
            sched_setaffinity(None, &core)?;
            loop {
                sender.write_all(&data)?;
            }
        });
        RunningLoad::repeat("Mbit/s", 1e6 / 8.0, move || receiver.read(&mut buffer))
    }

    pub fn datagrams(path: &TestPath) -> io::Result<RunningLoad> {
        let receiver = path.to.try_enter(|| UdpSocket::bind((path.address, 8125)))??;
        receiver.set_read_timeout(Some(Duration::from_millis(20)))?;
        let sender = path.from.try_enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        sender.connect(receiver.local_addr()?)?;
        RunningLoad::repeat("k/s", 1e3, move || {
            (0..DATAGRAMS_IN_FLIGHT).try_for_each(|_| sender.send(&[0; SMALL]).map(drop))?;
            Ok((0..DATAGRAMS_IN_FLIGHT).take_while(|_| receiver.recv(&mut [0; SMALL]).is_ok()).count())
        })
    }

    /// Connects to 10,000 closed ports in turn.
    pub fn scan(path: &TestPath) -> io::Result<RunningLoad> {
        let (address, mut ports) = (path.address, (10_000..20_000).cycle());
        let step = move || {
            let connected = TcpStream::connect((address, ports.next().unwrap_or_default()));
            Ok(usize::from(connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)))
        };
        // The load's thread inherits the namespace.
        path.from.try_enter(|| RunningLoad::repeat("k/s", 1e3, step))?
    }

    /// Runs ApacheBench with these flags against an nginx that does no work.
    pub fn http(path: &TestPath, dir: &Path, flags: &str) -> io::Result<RunningLoad> {
        fs::write(dir.join("nginx.conf"), NGINX)?;
        let nginx = Background::start(
            path.to.command("nginx"),
            &format!("-e stderr -c nginx.conf -p {}", dir.display()),
        );
        eventually(seconds(10), "nginx is listening", || want(path.to.run("ss -Hltn").contains(":80 "), ()));
        let mut ab = path.from.command("ab");
        ab.stdout(Stdio::null());
        let ab = Background::start(ab, &format!("-qr {flags} -c 32 -n 50000000 http://{}/", path.address));
        pin(nginx.pid())?;
        pin(ab.pid())?;
        let source = LoadSource::Http { log: dir.join("access.log"), _processes: [ab, nginx] };
        Ok(RunningLoad { unit: "req/s", source })
    }

    pub fn is_http(&self) -> bool {
        matches!(self.source, LoadSource::Http { .. })
    }

    pub fn progress(&self) -> io::Result<f64> {
        Ok(match &self.source {
            LoadSource::Thread { count, per_unit } => count.load(Ordering::Relaxed) as f64 / per_unit,
            LoadSource::Http { log, .. } => fs::metadata(log)?.len() as f64,
        })
    }

    /// Repeats `step` in a thread, and adds up what it returns.
    fn repeat(
        unit: &'static str,
        per_unit: f64,
        mut step: impl FnMut() -> io::Result<usize> + Send + 'static,
    ) -> io::Result<RunningLoad> {
        let count = Arc::new(AtomicUsize::new(0));
        let (shared, core) = (Arc::downgrade(&count), shared_core()?);
        thread::spawn(move || -> io::Result<()> {
            sched_setaffinity(None, &core)?;
            while let Some(count) = shared.upgrade() {
                count.fetch_add(step()?, Ordering::Relaxed);
            }
            Ok(())
        });
        Ok(RunningLoad { unit, source: LoadSource::Thread { count, per_unit } })
    }
}

/// Moves all threads of a process to the core that the loads run on.
pub fn pin(pid: i32) -> io::Result<()> {
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let id = task?.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
        match sched_setaffinity(Pid::from_raw(id), &shared_core()?) {
            Err(rustix::io::Errno::SRCH) => {}
            result => result?,
        }
    }
    Ok(())
}

/// The last core that this process may use.
fn shared_core() -> io::Result<CpuSet> {
    let (allowed, mut last) = (sched_getaffinity(None)?, CpuSet::new());
    last.set((0..CpuSet::MAX_CPU).rfind(|core| allowed.is_set(*core)).unwrap_or(0));
    Ok(last)
}
