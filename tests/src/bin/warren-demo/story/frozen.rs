//! The demo's step for an agent that hangs.

use rustix::process::{Pid, Signal, kill_process};
use tests::clients::traffic::Echo;
use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::calls::{CALL_PORT, Caller};

use super::{Region, reaches, resolves, start_container, typed};
use crate::host::Job;

pub fn freeze_agent(region: &Region) -> ((), String) {
    let [_, victim, near] = &region.hosts;
    let shop = &region.members[2];
    let (db, _) = start_container(victim, "private", "db", "hello");
    let server = Echo::serve(&db.job.netns(), "db", CALL_PORT);
    resolves(shop, "db", std::slice::from_ref(&db));
    reaches(shop, &db);

    let caller = Caller::start(&shop.job.netns(), vec!["db".to_owned()]);
    signal(&region.agents[1], Signal::STOP);
    let listed = eventually(seconds(20), "host-c misses the agent", || {
        let listed = near.run("warren ps --all").stdout;
        want(listed.contains("no-agent"), &listed).map(|()| listed)
    });
    pause(seconds(1));
    let calls = caller.stop();
    signal(&region.agents[1], Signal::CONT);

    let failed = Vec::from_iter(calls.iter().filter(|call| call.server.is_err()));
    assert!(failed.is_empty(), "{failed:?}");
    resolves(shop, "web", &region.members[..2]);
    drop(server);
    signal(&db.job, Signal::TERM);
    resolves(shop, "db", &[]);

    let shown = typed(near, "warren ps --all", &listed);
    ((), format!("{} of {} calls by name failed{shown}", failed.len(), calls.len()))
}

fn signal(job: &Job, signal: Signal) {
    kill_process(Pid::from_raw(job.pid()).expect("a pid"), signal).expect("the job runs");
}
