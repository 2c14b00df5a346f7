//! A guest's device: a namespace with the kernel's WireGuard, or else with wireguard-go.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io};

use hickory_proto::rr::RecordType;

use crate::clients::dns::{Reply, lookup_at};
use crate::clients::traffic::ask_tcp;
use crate::host::cable;
use crate::lab::Lab;
use crate::netns::Netns;
use crate::process::{self, Background};
use crate::underlay::internet::HomeSite;
use crate::wait::{eventually, patience, seconds, want};

/// The keys of a file that wg-quick and the apps handle, and that `wg` does not know.
const APP_KEYS: [&str; 3] = ["Address", "DNS", "MTU"];

/// Creates a device on the lab's switch, at 192.0.2.`number`.
pub fn public_device(lab: &Lab, number: u8) -> Netns {
    let netns = Netns::make(&lab.dir().join(format!("device-{number}")));
    cable::connect(lab.underlay(), number, 1500, (&netns, [192, 0, 2, number].into()));
    netns
}

/// Creates a device behind a site's NAT, at 192.168.1.`number`.
pub fn device_at(lab: &Lab, site: &HomeSite, number: u8) -> Netns {
    let netns = Netns::make(&lab.dir().join(format!("device-{number}")));
    site.lan.plug(&netns, "eth0", &[&format!("192.168.1.{number}/24")]);
    netns.run("ip route add default via 192.168.1.1");
    netns
}

/// The values of a key in a guest's file.
pub fn setting<'f>(file: &'f str, key: &str) -> Vec<&'f str> {
    let values = file.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
    values.flat_map(|list| list.split(", ")).collect()
}

/// A tunnel that is switched on until it is dropped.
pub struct DeviceTunnel {
    /// The device.
    pub netns: Netns,
    /// The tunnel's interface.
    pub ifname: String,
    name_server: Option<Ipv4Addr>,
    _wireguard_go: Option<Background>,
}

impl DeviceTunnel {
    /// Applies a file as wg-quick does, but leaves this machine's DNS alone, and starts no daemon.
    #[track_caller]
    pub fn up(netns: &Netns, file: &str) -> DeviceTunnel {
        DeviceTunnel::up_with("wireguard-go", netns, file)
    }

    /// The same with another build of wireguard-go.
    #[track_caller]
    pub fn up_with(program: &str, netns: &Netns, file: &str) -> DeviceTunnel {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        process::need(&["wg", "wireguard-go"]);
        // The control sockets of all namespaces share one directory.
        let ifname = format!("dv{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let mut wireguard_go = None;
        if !netns.try_run(&format!("ip link add {ifname} type wireguard")).status.success() {
            let mut command = netns.command(program);
            command.stdout(Stdio::null()).stderr(Stdio::null());
            wireguard_go = Some(Background::start(command, &format!("-f {ifname}")));
            // `wg` deletes a socket that does not listen yet, and wireguard-go then exits.
            eventually(seconds(10), "wireguard-go listens", || {
                UnixStream::connect(control_socket(&ifname)).map_err(|error| error.to_string())
            });
        }

        let lines =
            Vec::from_iter(file.lines().filter(|line| !APP_KEYS.iter().any(|key| line.starts_with(key))));
        let path = netns.path().with_extension("conf");
        fs::write(&path, lines.join("\n")).expect("the lab is writable");
        netns.run(&format!("wg setconf {ifname} {}", path.display()));

        netns.run(&format!("ip address add {} dev {ifname}", setting(file, "Address")[0]));
        netns.run(&format!("ip link set {ifname} mtu {} up", setting(file, "MTU")[0]));
        for route in setting(file, "AllowedIPs") {
            netns.run(&format!("ip route add {route} dev {ifname}"));
        }

        let name_server = setting(file, "DNS").first().and_then(|address| address.parse().ok());
        DeviceTunnel { netns: netns.clone(), ifname, name_server, _wireguard_go: wireguard_go }
    }

    /// Asks the name server of the file.
    pub fn lookup(&self, name: &str, kind: RecordType) -> io::Result<Reply> {
        let server = SocketAddrV4::new(self.name_server.expect("the file has a name server"), 53);
        self.netns.enter(|| lookup_at(server, name, kind, patience(seconds(1))))
    }

    /// Waits until a name has an address.
    #[track_caller]
    pub fn resolve(&self, name: &str) -> IpAddr {
        eventually(seconds(60), &format!("the guest resolves {name}"), || {
            let reply = self.lookup(name, RecordType::A).map_err(|error| error.to_string())?;
            reply.addresses.first().copied().ok_or(format!("{reply:?}"))
        })
    }

    /// Returns the name of an echo server.
    pub fn ask(&self, address: impl Into<IpAddr>, port: u16) -> io::Result<String> {
        let server = (address.into(), port).into();
        self.netns.enter(|| ask_tcp(server, b"hello"))
    }

    /// Waits until an echo server answers at a name. Returns the name's address.
    #[track_caller]
    pub fn reaches(&self, name: &str, port: u16) -> IpAddr {
        eventually(seconds(60), &format!("the guest reaches {name}:{port}"), || {
            let address = self.resolve(name);
            self.ask(address, port).map(|_| address).map_err(|error| error.to_string())
        })
    }

    /// Waits until a name's web server answers. Returns its page.
    #[track_caller]
    pub fn page(&self, name: &str) -> String {
        eventually(seconds(60), &format!("the guest gets the page of {name}"), || {
            let output =
                self.netns.try_run(&format!("curl -sS -m 3 --noproxy * http://{}", self.resolve(name)));
            want(output.status.success(), &output)?;
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        })
    }
}

impl Drop for DeviceTunnel {
    fn drop(&mut self) {
        self.netns.try_run(&format!("ip link del {}", self.ifname));
        _ = fs::remove_file(control_socket(&self.ifname));
    }
}

fn control_socket(ifname: &str) -> String {
    format!("/var/run/wireguard/{ifname}.sock")
}
