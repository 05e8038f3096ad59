//! The state machines that wrap another one. The engine sees such a machine as one opaque state.

/// Implements the methods that every wrapper passes to its `machine()` unchanged.
macro_rules! pass_through {
    ($($field:ident).+) => {
        fn migrate(&mut self, version: u32) {
            self.$($field).+.migrate(version);
        }

        fn digest(&self) -> Option<crate::machine::digests::Digest> {
            self.machine().digest()
        }

        fn gauges(&self, gauges: &mut crate::Gauges) {
            self.machine().gauges(gauges);
        }

        fn is_self_contained(&self) -> bool {
            self.machine().is_self_contained()
        }
    };
}

mod forward;
pub mod long;
pub(crate) mod observe;
pub mod register;
pub(crate) mod sessions;
pub(crate) mod timers;
