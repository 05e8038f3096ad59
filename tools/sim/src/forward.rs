//! A macro for state machines that wrap another one.

/// Implements the listed methods of `StateMachine` by calling them on a field, as in
/// `forward!(inner: query, read)`.
macro_rules! forward {
    ($field:tt: $($method:ident),+) => {
        $(forward!(@$method $field);)+
    };
    (@query $field:tt) => {
        fn query(&self, request: &bytes::Bytes, reply: &mut bytes::BytesMut) {
            self.$field.query(request, reply);
        }
    };
    (@read $field:tt) => {
        fn read(&self, payload: &bytes::Bytes, reply: &mut bytes::BytesMut) {
            self.$field.read(payload, reply);
        }
    };
    (@frees_space $field:tt) => {
        fn frees_space(&self, payload: &bytes::Bytes) -> bool {
            self.$field.frees_space(payload)
        }
    };
    (@snapshot $field:tt) => {
        fn snapshot(
            &mut self,
        ) -> Result<Box<dyn coracle_shard::SnapshotStream>, coracle_shard::SnapshotError> {
            self.$field.snapshot()
        }
    };
    (@schema $field:tt) => {
        fn schema(&self) -> coracle_shard::machine::versions::Schema {
            self.$field.schema()
        }
    };
    (@migrate $field:tt) => {
        fn migrate(&mut self, version: u32) {
            self.$field.migrate(version);
        }
    };
    (@serve_upgrade $field:tt) => {
        fn serve_upgrade(
            &mut self,
            request: coracle_shard::machine::versions::upgrade::Request<'_>,
        ) -> coracle_shard::machine::versions::upgrade::Answer {
            self.$field.serve_upgrade(request)
        }
    };
    (@serve_outcomes $field:tt) => {
        fn serve_outcomes(&mut self, request: coracle_shard::machine::outcome::Request<'_>) {
            self.$field.serve_outcomes(request);
        }
    };
    (@prepare $field:tt) => {
        fn prepare(&mut self, call: coracle_shard::machine::versions::scope::LongCall) -> bool {
            self.$field.prepare(call)
        }
    };
    (@digest $field:tt) => {
        fn digest(&self) -> Option<coracle_shard::machine::digests::Digest> {
            self.$field.digest()
        }
    };
    (@hook $field:tt) => {
        fn hook(&self) -> Option<&dyn coracle_shard::machine::hook::LeaderHook> {
            self.$field.hook()
        }
    };
    (@is_self_contained $field:tt) => {
        fn is_self_contained(&self) -> bool {
            self.$field.is_self_contained()
        }
    };
    (@memory_bytes $field:tt) => {
        fn memory_bytes(&self) -> u64 {
            self.$field.memory_bytes()
        }
    };
    (@memory_growth $field:tt) => {
        fn memory_growth(&self, payload: &bytes::Bytes) -> u64 {
            self.$field.memory_growth(payload)
        }
    };
}

pub(crate) use forward;
