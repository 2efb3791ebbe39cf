//! The settings that were added after release 0.2.0. They are not fields of `Config`, because programs may construct
//! that struct field by field.

use super::args::Settings;

/// The settings of a member that [`super::Config`] does not have.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Extensions {
    /// Whether large values and the log may be stored compressed.
    pub compression: bool,
}

impl Default for Extensions {
    fn default() -> Extensions {
        Extensions { compression: true }
    }
}

impl Extensions {
    pub(super) fn of(settings: &Settings) -> Extensions {
        Extensions { compression: settings.bool("ringd-compression") }
    }
}
