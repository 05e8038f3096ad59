//! The macros `log_warn!` and `log_error!` of all Coracle crates.
//!
//! They emit a `tracing` event, and take the same fields and message as the macros of `tracing`. A thread
//! without a subscriber would discard that event, so the line then also goes to a [`Fallback`].
//!
//! A subscriber of our own cannot do this. A global one would keep the program from installing its own,
//! and even one for a single thread turns off the `log` records of `tracing` in the whole process.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

pub use tracing;
use tracing::Level;
use tracing::subscriber::NoSubscriber;

/// A function that receives the warnings which no subscriber gets. It must not block.
pub type Fallback = fn(&Site, fmt::Arguments<'_>);

/// Only code with real I/O sets the fallback, so a simulation prints nothing.
static FALLBACK: OnceLock<Fallback> = OnceLock::new();

/// One use of `log_warn!` or `log_error!` in the source code.
#[derive(Debug)]
pub struct Site {
    /// `WARN` or `ERROR`.
    pub level: Level,
    /// The state of the fallback's rate limit for this site. It starts at 0.
    pub rate: AtomicU64,
}

/// Sets the fallback. Later calls have no effect.
pub fn set_fallback(fallback: Fallback) {
    FALLBACK.get_or_init(|| fallback);
}

/// Passes `line` to the fallback, unless this thread has a subscriber.
#[cold]
pub fn fall_back(site: &Site, line: fmt::Arguments<'_>) {
    let is_discarded = tracing::dispatcher::get_default(|current| current.is::<NoSubscriber>());
    if is_discarded && let Some(fallback) = FALLBACK.get() {
        fallback(site, line);
    }
}

/// Reports a problem that the node can work around.
#[macro_export]
macro_rules! log_warn {
    ($($arguments:tt)+) => { $crate::report!(WARN [] [] $($arguments)+) };
}

/// Reports a failure.
#[macro_export]
macro_rules! log_error {
    ($($arguments:tt)+) => { $crate::report!(ERROR [] [] $($arguments)+) };
}

/// Evaluates one field after the other, each only once, and then reports the message.
///
/// The first list collects the fields for `tracing`. The second has the name, the format and the value of
/// each field, for the fallback.
#[macro_export]
macro_rules! report {
    ($level:ident [$($field:tt)*] [$($text:tt)*] $name:ident = %$value:expr, $($rest:tt)+) => {
        match &$value {
            value => $crate::report!(
                $level [$($field)* $name = %value,] [$($text)* ($name "{}" value)] $($rest)+
            ),
        }
    };
    ($level:ident [$($field:tt)*] [$($text:tt)*] $name:ident = ?$value:expr, $($rest:tt)+) => {
        match &$value {
            value => $crate::report!(
                $level [$($field)* $name = ?value,] [$($text)* ($name "{:?}" value)] $($rest)+
            ),
        }
    };
    ($level:ident [$($field:tt)*] [$($text:tt)*] $name:ident = $value:expr, $($rest:tt)+) => {
        match &$value {
            value => $crate::report!(
                $level [$($field)* $name = value,] [$($text)* ($name "{:?}" value)] $($rest)+
            ),
        }
    };
    ($level:ident $fields:tt $texts:tt %$name:ident, $($rest:tt)+) => {
        $crate::report!($level $fields $texts $name = %$name, $($rest)+)
    };
    ($level:ident $fields:tt $texts:tt ?$name:ident, $($rest:tt)+) => {
        $crate::report!($level $fields $texts $name = ?$name, $($rest)+)
    };
    ($level:ident $fields:tt $texts:tt $name:ident, $($rest:tt)+) => {
        $crate::report!($level $fields $texts $name = $name, $($rest)+)
    };
    ($level:ident [$($field:tt)*] [$(($name:ident $format:literal $value:ident))*] $($message:tt)+) => {
        match format_args!($($message)+) {
            message => {
                static SITE: $crate::warnings::Site = $crate::warnings::Site {
                    level: $crate::warnings::tracing::Level::$level,
                    rate: ::std::sync::atomic::AtomicU64::new(0),
                };
                $crate::warnings::tracing::event!(
                    $crate::warnings::tracing::Level::$level, $($field)* "{}", message
                );
                $crate::warnings::fall_back(
                    &SITE,
                    format_args!(
                        concat!("{}" $(, " ", stringify!($name), "=", $format)*),
                        message $(, $value)*
                    ),
                );
            }
        }
    };
}
