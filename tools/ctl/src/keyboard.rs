//! Watches the terminal for the keys that end a live display.

use std::io::{self, Read as _};
use std::thread;

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

/// `q`, `Q`, Ctrl-C, Ctrl-D and Ctrl-\.
const QUIT_KEYS: &[u8] = b"qQ\x03\x04\x1c";

/// Standard input, delivering each key at once and without an echo. Dropping it restores the
/// terminal.
pub(super) struct Keyboard(Termios);

impl Keyboard {
    /// Calls `quit` on another thread when the user asks to quit. Returns `None` if standard input
    /// is not a terminal.
    pub(super) fn on_quit(quit: impl FnOnce() + Send + 'static) -> Option<Self> {
        let saved = tcgetattr(io::stdin()).ok()?;
        let mut modes = saved.clone();
        // Read Ctrl-C as a key, because the signal would end the process with the echo still off.
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        modes.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok()?;
        let keyboard = Self(saved);
        thread::spawn(move || {
            // A terminal that has closed counts as a request to quit.
            io::stdin().lock().bytes().map_while(Result::ok).find(|key| QUIT_KEYS.contains(key));
            quit();
        });
        Some(keyboard)
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0); // it may have closed
    }
}
