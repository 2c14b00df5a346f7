//! Options whose values are enums of the lower crates, which do not know clap.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use node_features::members::attach::Balance;
use node_state::host::policy::RuleMode;

pub(super) fn rule_mode() -> impl TypedValueParser<Value = RuleMode> {
    let values = [
        PossibleValue::new("off").help("Every member reaches every other"),
        PossibleValue::new("audit").help("The same, but what no rule allows is counted"),
        PossibleValue::new("enforce").help("What no rule allows is refused"),
    ];
    PossibleValuesParser::new(values).try_map(|name| serde_json::from_value::<RuleMode>(name.into()))
}

pub(super) fn balance() -> impl TypedValueParser<Value = Balance> {
    let values = [
        PossibleValue::new("on").help("If the network has stable addresses"),
        PossibleValue::new("off").help("Never: its names resolve to containers"),
        PossibleValue::new("always").help("In any network, for its whole app"),
    ];
    PossibleValuesParser::new(values).try_map(|name| name.parse::<Balance>())
}
