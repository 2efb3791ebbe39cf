//! Replaces `eprint!` and `eprintln!` in the shell. Those of the standard library panic if the write fails, so a closed pipe
//! or a full disk would abort a command in the middle of its work.

macro_rules! eprint {
    ($($text:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($text)*));
    }};
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        eprint!("{}\n", format_args!($($text)*))
    };
}
