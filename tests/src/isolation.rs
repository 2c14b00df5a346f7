//! Hides the runtimes and the warren of the machine that runs the tests, so that no test reads or changes them.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Configuration and state. The sockets are in `/run`.
const HIDDEN_DIRECTORIES: &[&str] = &[
    "/etc/cdi",
    "/etc/cni",
    "/etc/containerd",
    "/etc/containers",
    "/etc/docker",
    "/etc/kubernetes",
    "/etc/nomad.d",
    "/etc/warren",
    "/opt/cni",
    "/opt/containerd",
    "/var/lib/cni",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/kubelet",
    "/var/lib/rancher",
    "/var/lib/warren",
];

/// What only a test machine would read: which services start at boot, their options, and root's Docker client.
const MACHINE_SETTINGS: [&str; 3] = ["/etc/systemd/system", "/etc/default/docker", "/root/.docker"];

/// Where `make install`, `warren up` and the package put files whose names contain "warren".
const INSTALL_DIRECTORIES: &[&str] =
    &["/etc/init.d", "/opt", "/opt/bin", "/var/lib", "/var/lib/dpkg/info", "/var/log"];

/// The same, below `/usr` and `/usr/local`.
const PREFIXED_INSTALL_DIRECTORIES: &[&str] = &[
    "bin",
    "lib",
    "lib/cni",
    "lib/netavark",
    "lib/systemd/system",
    "libexec/cni",
    "libexec/netavark",
    "share/bash-completion/completions",
    "share/containers/oci/hooks.d",
    "share/doc",
    "share/fish/vendor_completions.d",
    "share/man/man1",
    "share/zsh/site-functions",
    "share/zsh/vendor-completions",
    "src",
];

/// The starts of the variables that lead clients to a daemon, or configure them.
const HIDDEN_VARIABLES: &[&str] =
    &["BUILDX_", "CNI_", "COMPOSE_", "CONTAINER", "DOCKER_", "KUBECONFIG", "NOMAD_", "XDG_RUNTIME_DIR"];

/// Podman imports no image without a policy.
const PODMAN_POLICY: &str = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#;
const DOCKER_CLIENT_DIRECTORY: &str = "/run/docker-client";

/// Gives this process and its children their own `/run`, empty directories in place of those of the machine's runtimes, and
/// an environment that names no daemon. Does nothing without the right to mount, because no lab can start then.
///
/// # Safety
/// The process must have only one thread.
pub unsafe fn isolate_process() -> io::Result<()> {
    // SAFETY: this namespace shares no memory and no descriptors.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNS) };
    // The machine's unmounts still arrive, so that our copies keep none of its containers' files busy.
    let propagation = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    if unshared.and_then(|()| mount_change("/", propagation)).is_err() {
        return Ok(());
    }

    replace_run()?;
    for directory in HIDDEN_DIRECTORIES {
        if Path::new(directory).is_dir() {
            cover(directory)?;
        }
    }
    write_podman_policy(Path::new("/"))?;
    write_docker_client_directory()?;

    for (name, _) in env::vars_os() {
        if HIDDEN_VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)) {
            // SAFETY: the caller has only one thread.
            unsafe { env::remove_var(name) };
        }
    }
    // SAFETY: the caller has only one thread.
    unsafe { env::set_var("DOCKER_CONFIG", DOCKER_CLIENT_DIRECTORY) };
    Ok(())
}

/// Podman caches the digests of images there, whatever its options say. The directory may not have existed until now.
pub(crate) fn hide_podman_cache() -> io::Result<()> {
    fs::create_dir_all("/var/lib/containers")?;
    cover("/var/lib/containers")
}

fn cover(directory: &str) -> io::Result<()> {
    Ok(mount("lab", directory, "tmpfs", MountFlags::empty(), c"mode=755,size=90%")?)
}

/// The machine's `/run` may also be small, or run no programs. Its resolv.conf and `TMPDIR` may lead there.
fn replace_run() -> io::Result<()> {
    let resolv_conf = fs::canonicalize("/etc/resolv.conf").unwrap_or_default();
    let name_servers = fs::read(&resolv_conf).unwrap_or_default();
    // On Fedora, the checkout may be on a disk that is mounted there.
    let disks = fs::File::open("/run/media");
    cover("/run")?;

    if let Ok(disks) = disks {
        fs::create_dir("/run/media")?;
        mount_bind_recursive(format!("/proc/self/fd/{}", disks.as_raw_fd()), "/run/media")?;
    }
    if resolv_conf.starts_with("/run") {
        fs::create_dir_all(resolv_conf.with_file_name(""))?;
        fs::write(resolv_conf, name_servers)?;
    }
    if env::temp_dir().starts_with("/run") {
        fs::create_dir_all(env::temp_dir())?;
    }
    Ok(())
}

fn write_podman_policy(root: &Path) -> io::Result<()> {
    if Path::new("/etc/containers").is_dir() {
        fs::create_dir_all(root.join("etc/containers"))?;
        fs::write(root.join("etc/containers/policy.json"), PODMAN_POLICY)?;
    }
    Ok(())
}

/// Docker's client gets no contexts, logins or proxies, but it keeps the plugins of `.ci/newest-docker`.
fn write_docker_client_directory() -> io::Result<()> {
    let directory = Path::new(DOCKER_CLIENT_DIRECTORY);
    fs::create_dir(directory)?;
    // Podman 4 reads this file too, and fails without it.
    fs::write(directory.join("config.json"), "{}")?;
    if let Some(plugins) = env::var_os("WARREN_DOCKER_PLUGINS") {
        symlink(plugins, directory.join("cli-plugins"))?;
    }
    Ok(())
}

/// Writes two layers for an overlay of this machine's root. `mask` hides the runtimes' files, the enabled services and an
/// installed warren. `upper` gets what a new machine has in their place.
pub(crate) fn mask_root(mask: &Path, upper: &Path) -> io::Result<()> {
    let mut hidden = BTreeSet::new();
    for path in HIDDEN_DIRECTORIES.iter().chain(&MACHINE_SETTINGS).map(PathBuf::from).chain(installed_files())
    {
        // A directory in the mask would replace a link, such as /usr/local on Fedora CoreOS.
        if let Ok(parent) = path.with_file_name("").canonicalize() {
            hidden.insert(parent.join(path.file_name().unwrap_or_default()));
        }
    }

    for path in &hidden {
        if path.ancestors().skip(1).any(|parent| hidden.contains(parent)) {
            continue;
        }
        let whiteout = mask.join(path.strip_prefix("/").unwrap_or(path));
        fs::create_dir_all(whiteout.with_file_name(""))?;
        mknodat(CWD, whiteout, FileType::CharacterDevice, Mode::empty(), 0)?;
    }

    fs::create_dir_all(upper.join("etc/systemd/system"))?;
    write_podman_policy(upper)
}

fn installed_files() -> Vec<PathBuf> {
    let mut directories = Vec::from_iter(INSTALL_DIRECTORIES.iter().map(PathBuf::from));
    for prefix in ["/usr", "/usr/local"] {
        directories.extend(PREFIXED_INSTALL_DIRECTORIES.iter().map(|below| Path::new(prefix).join(below)));
    }

    let mut files = Vec::new();
    for directory in directories {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().contains("warren") {
                files.push(entry.path());
            }
        }
    }
    files
}
