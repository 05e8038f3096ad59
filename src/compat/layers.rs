//! The methods that add layers to machines on disk. A [`Kind`](crate::Kind) needs none of them.

use crate::durable::Durable;
use crate::status::Layer;

#[doc(hidden)]
impl Durable {
    /// Adds [sessions](crate::sessions), which apply a request exactly once.
    pub fn with_sessions(self) -> Self {
        self.with_sessions_from_start()
    }

    /// Adds the timers that clients set, inside the sessions if there are any.
    pub fn with_timers(mut self) -> Self {
        self.layers.retain(|layer| layer.is_sessions());
        self.layers.push(Layer::Timers);
        self
    }
}

#[cfg(feature = "store")]
#[doc(hidden)]
impl crate::store::Store {
    /// Adds [sessions](crate::sessions) to your own logic. The built-in commands always have them.
    pub fn with_sessions(mut self) -> Self {
        self.sessions.get_or_insert(Layer::Sessions);
        self
    }

    /// Adds the timers that clients set.
    pub fn with_timers(mut self) -> Self {
        self.timers = Some(Layer::Timers);
        self
    }
}
