//! The API matches its OpenAPI description. Invalid requests get an RFC 9457 problem with a hint, and never crash the
//! agent.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use tests::clients::http::Response;
use tests::ids::{AP, PN, PN2};
use tests::{Host, Lab, patience, seconds};

const JSON: &str = "application/json";

/// The agent's API description: OpenAPI 3.1.
struct Description(Value);

impl Description {
    fn of(host: &Host) -> Description {
        let mut document = host.api("GET", "/v1/openapi.json", JSON, b"").unwrap().json();
        // A response may have only documented fields.
        for schema in document["components"]["schemas"].as_object_mut().unwrap().values_mut() {
            if schema.get("properties").is_some() {
                schema["additionalProperties"] = false.into();
            }
        }
        Description(document)
    }

    /// The documented paths and their OpenAPI path items, for either the TCP listener or the Unix socket.
    fn paths(&self, tcp: bool) -> impl Iterator<Item = (&str, &Value)> {
        let (paths, everywhere) = (self.0["paths"].as_object().unwrap(), &self.0["servers"]);
        let of = move |item: &Value| {
            let servers = item.get("servers").unwrap_or(everywhere).as_array().unwrap();
            servers.iter().any(|server| (server["url"] == "http://warren") != tcp)
        };
        paths.iter().filter(move |(_, item)| of(item)).map(|(path, item)| (path.as_str(), item))
    }

    /// The OpenAPI operation that matches a request on the Unix socket.
    fn operation(&self, method: &str, path: &str) -> Option<&Value> {
        let path = path.split('?').next().unwrap_or_default();
        let fits = |template: &str| {
            let (documented, requested) = (template.split('/'), path.split('/'));
            documented.clone().count() == requested.clone().count()
                && documented
                    .zip(requested)
                    .all(|(documented, requested)| documented == requested || documented.starts_with('{'))
        };
        let (_, item) = self.paths(false).find(|(template, _)| fits(template))?;
        item.get(method.to_lowercase())
    }

    /// Checks that the response's status, content type and body are documented.
    fn check(&self, operation: &Value, answer: &Response) -> Result<(), String> {
        let what = || format!("{}: {answer:?}", operation["operationId"]);
        let documented = operation["responses"].get(answer.status.to_string());
        let documented = self
            .resolved(documented.ok_or_else(|| format!("{} is not documented: {}", answer.status, what()))?);
        let Some(content) = documented["content"].as_object() else {
            return if answer.body.is_empty() {
                Ok(())
            } else {
                Err(format!("undocumented body: {}", what()))
            };
        };
        let kind = |kind: &&String| answer.has_header(&format!("content-type: {}", kind.to_lowercase()));
        let kind =
            content.keys().find(kind).ok_or_else(|| format!("undocumented content type: {}", what()))?;
        match content[kind].get("schema") {
            Some(schema) => {
                self.valid(schema, &answer.json()).map_err(|wrong| format!("{wrong}: {}", what()))
            }
            None => Ok(()),
        }
    }

    fn resolved<'d>(&'d self, value: &'d Value) -> &'d Value {
        match value["$ref"].as_str().and_then(|reference| reference.strip_prefix('#')) {
            Some(place) => {
                self.0.pointer(place).unwrap_or_else(|| panic!("the description has no entry at {place}"))
            }
            None => value,
        }
    }

    fn valid(&self, schema: &Value, value: &Value) -> Result<(), String> {
        let schema = json!({ "components": self.0["components"], "allOf": [schema] });
        let (mut schemas, mut compiler) = (boon::Schemas::new(), boon::Compiler::new());
        compiler.enable_format_assertions();
        compiler.add_resource("answer", schema).map_err(|e| e.to_string())?;
        let schema = compiler.compile("answer", &mut schemas).map_err(|e| e.to_string())?;
        schemas.validate(value, schema).map_err(|e| e.to_string())
    }
}

/// Fills in a path template and its required query parameters, with `c-a` as the source and `to` as the destination.
fn fill_path(template: &str, operation: &Value, to: &str) -> String {
    let value = |name: &str| match name {
        "network" => PN.to_owned(),
        "app" => AP.to_owned(),
        "id" | "from" => "c-a".to_owned(),
        "to" => to.to_owned(),
        "name" => format!("{AP}.{PN}.private-network.internal"),
        other => panic!("{template} requires {other:?}: add a test value here"),
    };
    let (mut path, mut query) = (template.to_owned(), Vec::new());
    let required = operation["parameters"].as_array().into_iter().flatten().filter(|p| p["required"] == true);
    for name in required.map(|parameter| parameter["name"].as_str().unwrap()) {
        match template.contains(&format!("{{{name}}}")) {
            true => path = path.replace(&format!("{{{name}}}"), &value(name)),
            false => query.push(format!("{name}={}", value(name))),
        }
    }
    if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
}

#[test]
fn responses_match_the_openapi_description() {
    let lab = Lab::new("openapi");
    let hosts = lab.region(&["a", "b"]);
    hosts[0].make_issuer();
    let webs: Vec<_> = hosts.iter().map(Host::web).collect();
    hosts[0].warren(&["network", "update", PN, "--requests", "on"]).ok();
    let description = Description::of(&hosts[0]);
    let mut requested = BTreeSet::new();
    let mut wrong = Vec::new();
    let mut check = |operation: &Value, answer: Response, status: u16| {
        requested.insert(operation["operationId"].as_str().unwrap().to_owned());
        wrong.extend(description.check(operation, &answer).err());
        assert_eq!(answer.status, status, "{}: {answer:?}", operation["operationId"]);
    };
    for tcp in [false, true] {
        for (template, item) in description.paths(tcp) {
            let Some(operation) = item.get("get") else { continue };
            let path = fill_path(template, operation, &webs[1].1.address.to_string());
            let answer = if tcp { hosts[0].get(&path) } else { hosts[0].api("GET", &path, JSON, b"") };
            // `/explain` accepts requests only from the status page. `page.rs` tests that case.
            check(operation, answer.unwrap(), if template == "/explain" { 400 } else { 200 });
        }
    }

    let (member, network) = (format!("/v1/networks/{PN}/members/c-a"), format!("/v1/networks/{PN2}"));
    let attach =
        json!({ "app": AP, "ports": ["tcp/3000:http"], "netns": { "path": webs[0].0.netns().path() } });
    let unknown = format!("/v1/networks/{PN}/members/nobody");
    let trusted = json!({ "key": hosts[0].warren(&["region", "show", "-o", "json"]).json()["keys"]["b"] });
    let port = json!({ "listen": { "ip": { "host": "db", "port": 80 } }, "target": { "unix": "/nonexistent/db.sock" } });
    let forward = json!({ "command": "expose", "network": PN, "app": "db", "ports": [port] });
    let invitation = hosts[0].warren(&["invite", "-o", "json"]).json()["id"].as_str().unwrap().to_owned();
    let changes = [
        ("POST", &"/v1/forwards".to_owned(), forward, 200),
        ("GET", &"/v1/forwards".to_owned(), Value::Null, 200),
        ("POST", &format!("/v1/forwards/expose-db.{PN}/restart"), Value::Null, 200),
        ("DELETE", &format!("/v1/forwards/expose-db.{PN}"), Value::Null, 204),
        (
            "POST",
            &"/v1/guests".to_owned(),
            json!({ "name": "alice", "networks": [PN], "lifetime_s": 60 }),
            200,
        ),
        ("GET", &"/v1/guests".to_owned(), Value::Null, 200),
        ("DELETE", &"/v1/guests/alice".to_owned(), Value::Null, 204),
        ("DELETE", &member, Value::Null, 204),
        ("PUT", &member, attach, 200),
        ("POST", &"/v1/state/save".to_owned(), Value::Null, 200),
        ("POST", &"/v1/state/forget-lost".to_owned(), Value::Null, 200),
        ("POST", &"/v1/rotate-keys".to_owned(), json!({ "member": "c-a" }), 200),
        ("POST", &"/v1/drain/c-a".to_owned(), json!({ "draining": true }), 200),
        ("POST", &"/v1/drains".to_owned(), json!({ "containers": ["c-a"], "draining": true }), 200),
        ("PATCH", &format!("/v1/networks/{PN}/rules"), json!({ "mode": "audit", "allow": ["a b:1"] }), 200),
        ("GET", &format!("/v1/networks/{PN}/rules"), Value::Null, 200),
        ("GET", &"/v1/rules".to_owned(), Value::Null, 200),
        ("GET", &unknown, Value::Null, 404),
        ("PUT", &network, json!({ "subnet": "10.241.0.0/22", "forward": true }), 200),
        ("PATCH", &network, json!({ "forward": false }), 200),
        ("POST", &format!("{network}/check"), json!({ "settings": {}, "rules": "audit" }), 204),
        ("DELETE", &network, Value::Null, 204),
        ("DELETE", &"/v1/hosts/b".to_owned(), Value::Null, 409),
        ("POST", &"/v1/hosts/b/readmit".to_owned(), Value::Null, 200),
        ("POST", &"/v1/hosts/nobody/readmit".to_owned(), Value::Null, 404),
        ("POST", &"/v1/invitations".to_owned(), json!({ "uses": 2 }), 200),
        ("POST", &format!("/v1/invitations/{invitation}/withdraw"), Value::Null, 200),
        ("GET", &"/v1/invitations".to_owned(), Value::Null, 200),
        ("POST", &"/v1/region/statements".to_owned(), json!({}), 200),
        ("POST", &"/v1/region/revocations/confirm".to_owned(), trusted, 409),
        ("POST", &"/v1/drain".to_owned(), json!({ "draining": true }), 200),
        ("POST", &"/v1/drain".to_owned(), json!({ "draining": false }), 200),
        ("POST", &"/v1/reset".to_owned(), json!({ "host": "a" }), 200),
    ];
    for (method, path, body, status) in changes {
        let operation = description.operation(method, path).unwrap_or_else(|| panic!("{method} {path}"));
        if let Some(schema) = operation["requestBody"]["content"][JSON].get("schema") {
            description.valid(schema, &body).unwrap();
        }
        let body = if body.is_null() { String::new() } else { body.to_string() };
        check(operation, hosts[0].api(method, path, JSON, body.as_bytes()).unwrap(), status);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let all = [false, true].into_iter().flat_map(|tcp| description.paths(tcp));
    let all = all
        .flat_map(|(_, item)| item.as_object().unwrap().values())
        .filter_map(|o| o["operationId"].as_str());
    let untested: Vec<&str> = all.filter(|id| !requested.contains(*id)).collect();
    assert!(untested.is_empty(), "documented but not tested: {untested:?}");
}

/// Method, path, content type, body, status, expected message.
type Case<'a> = (&'a str, &'a str, &'a str, &'a str, u16, &'a [&'a str]);

/// Checks that the response is a documented problem (RFC 9457) with the expected status and message.
fn problem(
    host: &Host,
    description: &Description,
    (method, path, kind, body, status, words): &Case,
) -> Result<(), String> {
    let answer =
        host.api(method, path, kind, body.as_bytes()).map_err(|e| format!("{method} {path}: {e}"))?;
    let shown: String = body.chars().take(80).collect();
    let want = |holds: bool, what: &str| match holds {
        true => Ok(()),
        false => Err(format!("{method} {path} {shown}: {what}: {answer:?}")),
    };
    want(answer.status == *status, &format!("status is not {status}"))?;
    want(answer.has_header("content-type: application/problem+json"), "wrong content type")?;
    let problem = answer.json();
    want(problem["status"] == *status, "the status in the body differs")?;
    for key in ["type", "title", "detail"] {
        want(problem[key].as_str().is_some_and(|text| !text.is_empty()), &format!("no {key}"))?;
    }
    if let Some(operation) = description.operation(method, path) {
        description.check(operation, &answer)?;
    }
    words.iter().try_for_each(|word| want(answer.body.contains(word), &format!("no {word:?}")))
}

#[test]
fn bad_requests_get_a_status_and_a_hint() {
    let lab = Lab::new("api");
    let hosts = lab.region(&["a"]);
    let description = Description::of(&hosts[0]);
    let member = format!("/v1/networks/{PN}/members/c1");
    let good = format!(r#"{{"app":"{AP}","netns":{{"path":"/no/such/netns"}}}}"#);
    let with = |key: &str, value: &str| good.replacen('{', &format!("{{\"{key}\":{value},"), 1);
    // Use a real container, because the agent validates a request only if the namespace that it names exists.
    let container = hosts[0].container("c1");
    let there = container.netns().path().display().to_string();
    let in_container = |key: &str, value: &str| with(key, value).replace("/no/such/netns", &there);
    let large = format!("{{\"app\":\"{}\"}}", "x".repeat(70_000));
    let deep = "[".repeat(60_000);
    let cases: &[Case] = &[
        ("PUT", &member, JSON, &good, 404, &["/no/such/netns"]),
        ("PUT", &member, JSON, "", 400, &[]),
        ("PUT", &member, JSON, "{", 400, &["JSON"]),
        ("PUT", &member, JSON, "not json", 400, &["JSON"]),
        ("PUT", &member, JSON, "\u{0}\u{1}", 400, &[]),
        ("PUT", &member, JSON, &deep, 400, &[]),
        ("PUT", &member, JSON, "[]", 400, &[]),
        ("PUT", &member, JSON, "{}", 400, &["netns"]),
        ("PUT", &member, JSON, r#"{"app":5}"#, 400, &["app"]),
        ("PUT", &member, JSON, &with("ordinal", "-1"), 400, &["ordinal"]),
        ("PUT", &member, JSON, &with("ordinal", "1e99"), 400, &["ordinal"]),
        ("PUT", &member, JSON, &in_container("ordinal", "0"), 400, &["ordinal"]),
        ("PUT", &member, JSON, &in_container("ifname", "\"a/b\""), 400, &["interface name"]),
        ("PUT", &member, JSON, &with("address", "\"somewhere\""), 400, &["address"]),
        ("PUT", &member, JSON, &with("netmask", "24"), 400, &["netmask", "ordinal"]),
        ("PUT", &member, JSON, &good.replace("path", "paht"), 400, &["paht", "path"]),
        ("PUT", &member, "text/plain", &good, 415, &["application/json"]),
        ("PUT", &member, JSON, &large, 413, &[]),
        ("PUT", "/v1/networks/pn-ad0fd6a1-x/members/c1", JSON, &good, 400, &["pn-ad0fd6a1-x"]),
        (
            "PUT",
            &format!("/v1/networks/{PN}/members/a%20b"),
            JSON,
            &in_container("ordinal", "1"),
            400,
            &["container id"],
        ),
        ("GET", &member, JSON, "", 404, &["c1", "warren ps"]),
        ("DELETE", &member, JSON, "", 404, &["c1", "warren ps"]),
        ("GET", "/v1/nothing", JSON, "", 404, &["hint"]),
        ("GET", "/", JSON, "", 404, &["hint", "/v1/"]),
        ("GET", "/v1/names?app=ap-a71da13f-x", JSON, "", 400, &["ap-a71da13f-x"]),
        ("GET", "/v1/names?colour=red", JSON, "", 400, &["colour"]),
        ("GET", "/v1/lookup", JSON, "", 400, &["name"]),
        ("GET", "/v1/lookup?name=a..b", JSON, "", 400, &["a..b"]),
        ("POST", "/v1/drain", JSON, "{", 400, &["JSON"]),
        ("POST", "/v1/drain", JSON, r#"{"draining":"yes"}"#, 400, &["draining"]),
        ("POST", "/v1/drain", JSON, r#"{"off":true}"#, 400, &["off", "draining"]),
        ("POST", "/v1/drain", "text/plain", "{}", 415, &["application/json"]),
        ("GET", "/v1/drain", JSON, "", 405, &[]),
        ("POST", "/v1/reset", JSON, "", 400, &[]),
        ("POST", "/v1/reset", JSON, "{}", 400, &["host"]),
        ("POST", "/v1/reset", JSON, r#"{"host":"b"}"#, 409, &["this is host a"]),
        ("POST", "/v1/status", JSON, "{}", 405, &[]),
        ("DELETE", "/v1/hosts", JSON, "", 405, &[]),
        ("BREW", "/v1/status", JSON, "", 405, &[]),
        ("PATCH", &member, JSON, &good, 405, &[]),
    ];
    let wrong: Vec<String> =
        cases.iter().filter_map(|case| problem(&hosts[0], &description, case).err()).collect();
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
    hosts[0].warren(&["status", "--check"]).ok();
    lab.assert_clean();
}

#[test]
fn input_that_is_not_http_is_refused() {
    let lab = Lab::new("garbage");
    let hosts = lab.region(&["a"]);
    let connect = || {
        let stream = UnixStream::connect(hosts[0].socket()).unwrap();
        stream.set_read_timeout(Some(patience(seconds(5)))).unwrap();
        stream
    };
    let endless = vec![b'x'; 1 << 20];
    for bytes in [&b"\0\0\0\0"[..], b"GET", b"\x16\x03\x01\x02\x00\x01", b"PUT / HTTP/9.9\r\n\r\n", &endless]
    {
        let mut stream = connect();
        // The agent may close the connection before reading everything.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read(&mut [0; 1024]);
    }
    // Stalled clients do not block others.
    let idle: Vec<UnixStream> = (0..50)
        .map(|_| {
            let mut stream = connect();
            stream.write_all(b"PUT /v1/").unwrap();
            stream
        })
        .collect();
    hosts[0].warren(&["status", "--check"]).ok();
    hosts[0].container("c1").join(PN, AP, "web");
    drop(idle);
}

#[test]
fn the_public_listener_is_read_only() {
    let lab = Lab::new("public");
    let hosts = lab.region(&["a"]);
    for (path, words) in
        [("/metrics", "warren_build_info"), ("/healthz", ""), ("/readyz", "ready"), ("/", "<html")]
    {
        let answer = hosts[0].get(path).unwrap();
        assert_eq!(answer.status, 200, "{path}");
        assert!(answer.body.contains(words), "{path}: {}", answer.body);
    }
    let metrics = hosts[0].get("/metrics").unwrap();
    assert!(metrics.body.ends_with("# EOF\n"), "missing EOF marker");
    for path in ["/v1/status", "/v1/members", "/nothing"] {
        assert_eq!(hosts[0].get(path).unwrap().status, 404, "{path}");
    }
    s07_foreign_host_headers_are_rejected(&hosts[0]);
    s06_held_connections_do_not_block_others(&hosts[0]);
}

/// A browser sends a foreign `Host` header during a DNS rebinding attack.
fn s07_foreign_host_headers_are_rejected(host: &Host) {
    for (path, name, status) in [
        ("/", "evil.example:9479", "421"),
        ("/", "localhost:9479", "200"),
        ("/", "a", "200"),
        ("/metrics", "proxy.example", "200"),
        ("/metrics", "evil.example\r\nuser-agent: Mozilla/5.0 Gecko/20100101 Firefox/140.0", "421"),
        ("/metrics", "localhost\r\nuser-agent: Mozilla/5.0 Gecko/20100101 Firefox/140.0", "200"),
    ] {
        let mut stream = host.netns().enter(|| TcpStream::connect("127.0.0.1:9479").unwrap());
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {name}\r\nconnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{name}: {answer}");
        assert_eq!(
            answer.contains("warren_build_info") || answer.contains("<html"),
            status == "200",
            "{name}: {answer}"
        );
    }
}

/// Any local user can hold connections open by sending incomplete requests.
fn s06_held_connections_do_not_block_others(host: &Host) {
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", host.agent_pid())).unwrap().count();
    let before = descriptors();
    let held: Vec<TcpStream> = host.netns().enter(|| {
        let hold = |_| {
            let mut stream = TcpStream::connect("127.0.0.1:9479").unwrap();
            stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: ").unwrap();
            stream
        };
        (0..800).map(hold).collect()
    });
    assert_eq!(host.get("/healthz").unwrap().status, 200);
    let more = descriptors() - before;
    assert!(more < 300, "{more} descriptors for {} connections", held.len());
    host.container("c1").join(PN, AP, "web");
}
