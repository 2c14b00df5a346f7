//! A client that is generated from the API's description.

use tests::Lab;

use super::read;

#[test]
#[ignore = "needs programs from PyPI: make api-client"]
fn a_validator_accepts_the_description_and_a_generated_client_runs_a_project() {
    let lab = Lab::new("client");
    let host = &lab.region(&["a"])[0];
    let container = host.container("web");
    std::fs::write(lab.dir().join("api.json"), read(host, "/v1/openapi.json").to_string()).unwrap();
    std::fs::write(lab.dir().join("scheduler.py"), include_str!("scheduler.py")).unwrap();

    let enter = format!("cd {}", lab.dir().display());
    host.shell(&format!("{enter} && openapi-spec-validator api.json")).ok();
    let generate = "openapi-python-client generate --path api.json --meta none --output-path warren_client";
    let log = host.shell(&format!("{enter} && {generate} 2>&1")).ok().stdout.clone();

    // The generator knows no OpenMetrics.
    let warnings =
        Vec::from_iter(log.lines().filter(|line| line.starts_with("WARNING") || line.starts_with("Unable")));
    assert_eq!(warnings, ["WARNING parsing GET /metrics within default."], "{log}");
    host.shell(&format!(
        "{enter} && python3 scheduler.py $WARREN_SOCKET {}",
        container.netns().path().display()
    ))
    .ok();
}
