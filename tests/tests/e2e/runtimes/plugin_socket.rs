//! Holds the socket of Docker's driver as systemd does: the agent answers if it runs, and the fallback script otherwise.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use tests::Host;
use tests::programs::docker::Docker;

pub struct PluginSocket {
    agent: PathBuf,
    trap: Mutex<Option<Trap>>,
}

/// The next call of `method` reaches the agent, but its answer does not reach Docker.
struct Trap {
    method: String,
    caught: mpsc::Sender<UnixStream>,
}

impl PluginSocket {
    /// The agent must not be running yet.
    pub fn hold(host: &Host, docker: &Docker) -> Arc<PluginSocket> {
        let agent = host.dir().join(docker.plugin().file_name().unwrap());
        host.set("docker.plugin", &agent.display().to_string());
        std::fs::create_dir_all(docker.plugin().parent().unwrap()).unwrap();
        let listener = UnixListener::bind(docker.plugin()).unwrap();

        let socket = Arc::new(PluginSocket { agent, trap: Mutex::default() });
        let serving = socket.clone();
        thread::spawn(move || {
            for call in listener.incoming().flatten() {
                let serving = serving.clone();
                thread::spawn(move || serving.answer(call));
            }
        });
        socket
    }

    /// Yields Docker's connection of the next such call, on which Docker still waits.
    pub fn catch(&self, method: &str) -> mpsc::Receiver<UnixStream> {
        let (caught, receiver) = mpsc::channel();
        *self.trap.lock().unwrap() = Some(Trap { method: method.to_owned(), caught });
        receiver
    }

    fn answer(&self, mut call: UnixStream) -> io::Result<()> {
        let request = read_request(&call)?;
        let mut response = Vec::new();
        match UnixStream::connect(&self.agent) {
            Ok(mut agent) => {
                agent.write_all(request.as_bytes())?;
                agent.read_to_end(&mut response)?;
            }
            Err(_) => response = ask_fallback(&request)?,
        }

        let trap =
            self.trap.lock().unwrap().take_if(|trap| request.starts_with(&format!("POST /{} ", trap.method)));
        match trap {
            Some(trap) => trap.caught.send(call).map_err(io::Error::other),
            None => call.write_all(&response),
        }
    }
}

fn read_request(call: &UnixStream) -> io::Result<String> {
    let mut reader = BufReader::new(call);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        if reader.read_line(&mut request)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let length = request.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut request)?;
    Ok(request)
}

fn ask_fallback(request: &str) -> io::Result<Vec<u8>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/dist/fallback");
    let mut command = Command::new("sh");
    command.arg(script).arg("answer").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());

    let mut fallback = command.spawn()?;
    fallback.stdin.take().unwrap().write_all(request.as_bytes())?;
    Ok(fallback.wait_with_output()?.stdout)
}
