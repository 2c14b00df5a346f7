//! JSON schemas of types from other crates, for the description of the API.

use std::borrow::Cow;

use gossip::record::MemberState as State;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

macro_rules! text {
    ($name:ident, $what:literal, $pattern:expr) => {
        #[doc = $what]
        pub enum $name {}

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "description": $what, "pattern": $pattern, "maxLength": 63 })
            }
        }
    };
}

macro_rules! uuid {
    ($prefix:literal) => {
        concat!("^", $prefix, "-[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$")
    };
}

/// The pattern for names, which also matches ids.
const NAME: &str = "^[a-z0-9]([a-z0-9_-]*[a-z0-9])?$";

text!(HostId, "A host's name.", "^[A-Za-z0-9._-]{1,63}$");
text!(Name, "A name that stands for the id of a network or an app.", NAME);
text!(Network, "A network: its name or its id.", NAME);
text!(App, "An app: its name or its id.", NAME);
text!(NetworkId, "A private network.", uuid!("pn"));
text!(AppId, "An app.", uuid!("ap"));
text!(MemberId, "A member.", "^[0-9a-f]{16}$");
text!(
    ProcessType,
    "A process type: one DNS label.",
    "^[0-9]*([a-z]([a-z0-9-]*[a-z0-9])?|[0-9]-[a-z0-9-]*[a-z0-9])$"
);
text!(
    Port,
    "A published port, `tcp/3000:http`. Requests may also say `3000` or `3000/tcp`.",
    "^((tcp|udp)/[0-9]{1,5}|[0-9]{1,5}(/(tcp|udp))?)(:[a-z0-9-]{1,15})?$"
);
text!(Ipv4Net, "An IPv4 subnet.", "^[0-9]{1,3}(\\.[0-9]{1,3}){3}/[0-9]{1,2}$");
text!(Ipv6Net, "An IPv6 prefix.", "^[0-9a-f:]+/[0-9]{1,3}$");

/// The state of a member.
pub enum MemberState {}

impl JsonSchema for MemberState {
    fn schema_name() -> Cow<'static, str> {
        "MemberState".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "description": "The state of a member.",
            "enum": [State::Joining, State::Ready, State::Released],
        })
    }
}

#[cfg(test)]
mod tests {
    use gossip::id;
    use gossip::port;

    use super::*;

    /// Asserts that the schema and the parser accept and reject the same strings.
    #[track_caller]
    fn check<T: JsonSchema, V: std::str::FromStr>(good: &[&str], bad: &[&str]) {
        let schema = schemars::schema_for!(T);
        let (mut schemas, mut compiler) = (boon::Schemas::new(), boon::Compiler::new());
        compiler.add_resource("schema", schema.to_value()).unwrap();
        let schema = compiler.compile("schema", &mut schemas).unwrap();
        for (texts, holds) in [(good, true), (bad, false)] {
            for text in texts {
                assert_eq!(text.parse::<V>().is_ok(), holds, "the parser disagrees on {text:?}");
                assert_eq!(
                    schemas.validate(&(*text).into(), schema).is_ok(),
                    holds,
                    "the schema disagrees on {text:?}"
                );
            }
        }
    }

    #[test]
    fn schemas_are_as_strict_as_parsers() {
        let uuid = "ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
        let (network, app) = (format!("pn-{uuid}"), format!("ap-{uuid}"));
        let upper = network.to_uppercase();
        check::<NetworkId, id::NetworkId>(&[&network], &[&app, &upper, "pn-", uuid]);
        check::<AppId, id::AppId>(&[&app], &[&network, "ap-1"]);
        check::<Name, id::Name>(
            &["shop", "7zip", "a_b-c"],
            &["", "Shop", "a.b", "-a", "a-", &"a".repeat(64)],
        );
        check::<Network, id::IdOrName<id::NetworkId>>(&["shop", &network], &["Shop", &upper]);
        check::<App, id::IdOrName<id::AppId>>(&["api", &app], &["a.b", ""]);
        check::<HostId, id::HostId>(&["host-a", "A.b_c"], &["", "a b", &"x".repeat(64)]);
        check::<MemberId, id::MemberId>(&["0123456789abcdef"], &["0123456789ABCDEF", "0123"]);
        check::<ProcessType, id::ProcessType>(
            &["web", "1a", "a-b", "1-2", "a", &"a".repeat(63)],
            &["", "-a", "a-", "12", "Web", "a.b", &"a".repeat(64)],
        );
        check::<Port, port::Port>(
            &["tcp/3000", "udp/53:dns", "80", "53/udp"],
            &["tcp/", "sctp/1", "tcp/1:", "tcp/1:HTTP"],
        );
        check::<Ipv4Net, ipnet::Ipv4Net>(&["10.240.0.0/22"], &["10.240.0.0", "10.240/22"]);
        check::<Ipv6Net, ipnet::Ipv6Net>(&["fd00::/48"], &["fd00::", "10.0.0.0/8"]);
    }
}
