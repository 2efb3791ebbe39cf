//! Deprecated names from earlier releases, so that existing programs keep compiling.

#![allow(deprecated)]

pub(super) mod print {
    #[doc(hidden)]
    #[deprecated(note = "use `CommandResult`")]
    pub use crate::ctl::print::CommandResult as Answer;
}

pub(super) mod table {
    #[doc(hidden)]
    #[deprecated(note = "use `print_result`")]
    pub use crate::ctl::print::table::print_result as answer;
}

pub(super) mod args {
    #[doc(hidden)]
    #[deprecated(note = "use `proto::prefix_end`")]
    pub use crate::proto::prefix_end;

    #[doc(hidden)]
    #[deprecated(note = "use `Invocation`")]
    pub use crate::ctl::args::Invocation as Asked;
}
