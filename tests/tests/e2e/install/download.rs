//! The download of `install.sh` with this machine's BusyBox. `release::script` runs the whole script.

use tests::process::Background;
use tests::{Lab, eventually, seconds, want};

const FUNCTIONS: &str = include_str!("../../../../node/src/setup/scripts/download.sh");

#[test]
fn busybox_downloads_only_the_file_with_the_known_checksum() {
    let lab = Lab::new("download");
    let host = lab.host("a");
    let directory = host.dir().display();
    let _server = Background::start(host.netns().command("busybox"), &format!("httpd -f -h {directory}"));
    host.shell(&format!("cd {directory} && mkdir applets && $(command -v busybox) --install -s applets"))
        .ok();

    let publish = "gzip >warren-x86_64.gz && sha256sum warren-x86_64.gz | tee SHA256SUMS";
    let checksum = host.shell(&format!("cd {directory} && echo genuine | {publish}")).ok().stdout.clone();
    let download = format!(
        "\n{FUNCTIONS}PATH={directory}/applets http_proxy= download http://127.0.0.1 x86_64 '{checksum}'"
    );
    eventually(seconds(10), "the file arrives", || {
        let outcome = host.shell(&download);
        want(outcome.stdout == "genuine\n", outcome)
    });

    host.shell(&format!("cd {directory} && echo forged | {publish}")).ok();
    assert_eq!(host.shell(&download).refused(1, &["checksum"]).stdout, "");
}
