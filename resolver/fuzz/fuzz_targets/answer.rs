//! Passes arbitrary bytes to the resolver as a query, in several scopes, and checks the replies.

#![no_main]

#[path = "../../tests/reply_checks/mod.rs"]
mod reply_checks;

use std::sync::LazyLock;

static SCOPES: LazyLock<reply_checks::Scopes> = LazyLock::new(reply_checks::Scopes::new);

libfuzzer_sys::fuzz_target!(|input: &[u8]| SCOPES.check(input));
