//! `make bench`: measures warren against its performance targets on this machine. Prints a table, and
//! appends one JSON object per row to `target/bench.jsonl`:
//! `{"bench","binary","unix_s","metric","value","margin","unit","peer","peer_value","ratio","target","ok"}`.
//!
//! Exits with 0 if everything was measured, even if targets were missed: see `ok` in each row. Exits with 1 if a
//! measurement failed, and with 2 for an unknown benchmark or part.

mod agent;
mod allocation;
mod attach;
mod baseline;
mod boot;
mod catalog;
mod churn;
mod convergence;
mod datapath;
mod deploy;
mod dns;
mod expose;
mod faults;
mod first_calls;
mod growth;
mod guests;
mod install;
mod instructions;
mod platform;
mod region;
mod report;
mod runtimes;
mod simulation;
mod tables;
mod turns;

use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use report::Row;
use tests::stage;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Environment variable that is set when the benchmark re-executes itself in new namespaces. Its value is the working
/// directory, which is on a real disk.
const INSIDE: &str = "WARREN_BENCH_DIR";
/// All benchmarks.
const BENCHES: [&str; 26] = [
    "agent",
    "allocation",
    "attach",
    "audit",
    "boot",
    "catalog",
    "churn",
    "convergence",
    "datapath",
    "deploy",
    "dns",
    "expose",
    "faults",
    "first-calls",
    "growth",
    "guests",
    "install",
    "instructions",
    "paths",
    "platform",
    "region",
    "rehearsal",
    "runtimes",
    "simulation",
    "tables",
    "wear",
];
/// The benchmarks that `inside` runs.
const IN_NAMESPACES: [&str; 13] = [
    "agent",
    "attach",
    "audit",
    "churn",
    "datapath",
    "deploy",
    "dns",
    "faults",
    "growth",
    "paths",
    "rehearsal",
    "tables",
    "wear",
];
/// Benchmarks that need no namespaces.
const PLAIN: [(&str, Measure); 3] = [
    ("allocation", allocation::measure),
    ("convergence", convergence::measure),
    ("simulation", simulation::measure),
];
/// Benchmarks that need the machine's cgroups or users.
const AS_ROOT: [(&str, Measure); 6] = [
    ("catalog", catalog::measure),
    ("expose", expose::measure),
    ("guests", guests::measure),
    ("install", install::measure),
    ("platform", platform::measure),
    ("region", region::measure),
];
/// Benchmarks for the emulated machine of `make bench-kernel`. They run only if they are named.
const EMULATED: [(&str, Measure); 2] =
    [("first-calls", first_calls::measure), ("instructions", instructions::measure)];

type Measure = fn() -> io::Result<Vec<Row>>;

fn main() -> ExitCode {
    if let [_, what, name, port] = &env::args().collect::<Vec<_>>()[..]
        && what == dns::SERVE
    {
        return serve(name, port);
    }
    let selected: Vec<String> =
        env::args().skip(1).flat_map(|a| a.split(',').map(str::to_owned).collect::<Vec<_>>()).collect();
    if let Some(name) = selected.iter().find(|name| !BENCHES.contains(&name.as_str())) {
        eprintln!("`{name}` is not a benchmark; choose from {}", BENCHES.join(", "));
        return ExitCode::from(2);
    }
    let parts = [
        &datapath::PARTS[..],
        &datapath::paths::PARTS,
        &faults::PARTS,
        &faults::rehearsed::PARTS,
        &growth::PARTS,
        &platform::PARTS,
    ]
    .concat();
    if let Some(part) = env::var("PART").ok().filter(|part| !parts.contains(&part.as_str())) {
        eprintln!("`{part}` is not a part of a benchmark; choose from {}", parts.join(", "));
        return ExitCode::from(2);
    }
    let wanted = |name: &str| selected.is_empty() || selected.iter().any(|selected| selected == name);
    // SAFETY: no other thread has started yet.
    if let Err(error) = unsafe { tests::isolation::isolate_process() } {
        eprintln!("cannot hide this machine's runtimes: {error}");
        return ExitCode::FAILURE;
    }
    if let Some(dir) = env::var_os(INSIDE) {
        return inside(Path::new(&dir), wanted);
    }
    let own = env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into());
    let target = target_dir(&own);
    for (name, measure) in PLAIN.into_iter().filter(|(name, _)| wanted(name)) {
        if let Err(error) = measure().and_then(|rows| report_rows(&target, name, &rows)) {
            eprintln!("{name}: not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    if wanted("boot") {
        // The servers need the machine's cgroups and a real disk.
        report::machine(&target);
        if let Err(error) = report_rows(&target, "boot", &boot::measure()) {
            eprintln!("boot: not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    for (name, measure) in AS_ROOT.into_iter().filter(|(name, _)| wanted(name)) {
        report::machine(&target);
        if let Err(error) = measure().and_then(|rows| report_rows(&target, name, &rows)) {
            eprintln!("{name}: not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    for (name, measure) in EMULATED.into_iter().filter(|(name, _)| !selected.is_empty() && wanted(name)) {
        if env::var_os("WARREN_TEST_OWN_MACHINE").is_none() {
            eprintln!("{name} needs an emulated machine: make bench-kernel ONLY={name}");
            return ExitCode::from(2);
        }
        if let Err(error) = measure().and_then(|rows| report_rows(&target, name, &rows)) {
            eprintln!("{name}: not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    if wanted("runtimes") {
        // Also runs outside the namespaces: Docker needs the machine's cgroups and a real disk.
        report::machine(&target);
        let rows = runtimes::measure(&target.join("bench-runtimes.svg"));
        if let Err(error) = rows.and_then(|rows| report_rows(&target, "runtimes", &rows)) {
            eprintln!("runtimes were not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    if wanted("datapath") && !datapath::is_only("observation") {
        // Install the tools before entering the namespaces, which have no network access.
        let installed = datapath::install(&target);
        if let Err(error) = installed {
            eprintln!("datapath: not measured: {error}");
            return ExitCode::FAILURE;
        }
    }
    if IN_NAMESPACES.into_iter().any(wanted) { enter(&target) } else { ExitCode::SUCCESS }
}

/// Prints the rows and appends them to `bench.jsonl`.
fn report_rows(target: &Path, bench: &str, rows: &[Row]) -> io::Result<()> {
    report::table(rows);
    report::check_comparisons(rows)?;
    let file = target.join("bench.jsonl");
    report::append(&file, bench, rows).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot append the results to {}: {error}", file.display()))
    })
}

/// Runs this program again in namespaces of its own, so that all hosts, agents and links are removed no matter how it
/// exits. Without root, adds a user namespace.
fn enter(target: &Path) -> ExitCode {
    let failed = |what: String| {
        eprintln!("the benchmark cannot run: {what}");
        ExitCode::FAILURE
    };
    let dir = target.join(format!("bench-{}", std::process::id()));
    if let Err(error) = fs::create_dir_all(&dir) {
        return failed(format!("cannot create {}: {error}", dir.display()));
    }
    let ended = stage::run_inside(INSIDE, &dir);
    // Best effort: leftovers under `target` are harmless.
    let _ = fs::remove_dir_all(&dir);
    match ended {
        Ok(status) => ExitCode::from(status.code().unwrap_or(1) as u8),
        Err(needs) => failed(needs),
    }
}

fn inside(dir: &Path, wanted: impl Fn(&str) -> bool) -> ExitCode {
    let target = target_dir(dir);
    let agent = || {
        report::machine(dir);
        report_rows(&target, "agent", &agent::idle(&dir.join("agent"))?)?;
        agent::kills().and_then(|rows| report_rows(&target, "agent", &rows))
    };
    let attach = || {
        report::machine(dir);
        report_rows(&target, "attach", &attach::measure(dir))
    };
    let dns = || {
        let rows = dns::measure(&dir.join("dns"), &target.join("bench-dns.svg"));
        rows.and_then(|rows| report_rows(&target, "dns", &rows))
    };
    let datapath = || {
        report::machine(dir);
        datapath::measure(&target).and_then(|rows| report_rows(&target, "datapath", &rows))
    };

    let simple = |name: &str, measure: &dyn Fn() -> io::Result<Vec<Row>>| {
        report::machine(dir);
        measure().and_then(|rows| report_rows(&target, name, &rows))
    };
    let paths = || simple("paths", &datapath::paths::measure);
    let (deploy, tables) = (|| simple("deploy", &deploy::measure), || simple("tables", &tables::measure));
    let audit = || simple("audit", &tables::audits);
    let benches: [(&str, &dyn Fn() -> io::Result<()>); IN_NAMESPACES.len()] = [
        ("churn", &|| simple("churn", &churn::measure)),
        ("wear", &|| simple("wear", &|| churn::wear(dir))),
        ("audit", &audit),
        ("agent", &agent),
        ("attach", &attach),
        ("datapath", &datapath),
        ("deploy", &deploy),
        ("dns", &dns),
        ("faults", &|| simple("faults", &faults::measure)),
        ("growth", &|| simple("growth", &|| growth::measure(&target))),
        ("paths", &paths),
        ("rehearsal", &|| simple("rehearsal", &faults::rehearsed::measure)),
        ("tables", &tables),
    ];
    match benches.iter().filter(|(name, _)| wanted(name)).try_for_each(|(_, bench)| bench()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs as a server process of the DNS benchmark.
fn serve(name: &str, port: &str) -> ExitCode {
    let served = port.parse().map_err(io::Error::other).and_then(|port| dns::serve(name, port));
    served.map_or_else(
        |error| {
            eprintln!("{name}: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// Finds Cargo's target directory from a path inside it.
fn target_dir(inside: &Path) -> PathBuf {
    let target = inside.ancestors().find(|dir| dir.join("CACHEDIR.TAG").is_file());
    target.unwrap_or(Path::new("target")).to_owned()
}
