//! Admin requests that list and change the member table.

use std::time::Instant;

use coracle_base::NodeId;
use coracle_engine::AdminError;
use coracle_engine::core::MemberStatus;
use coracle_engine::transport::members::MemberRecord;

use super::answer::{Administered, refused, within};
use super::protocol::{Answer, Failure, MemberInfo};
use crate::node::config::Member;

impl Administered {
    /// Returns the members known to this node, including removed ones.
    pub(super) fn members(&self, deadline: Instant) -> Result<Vec<MemberInfo>, Failure> {
        let all = within(deadline, self.handle.members())?;
        Ok(all.iter().map(member_info).collect())
    }

    /// Returns the record to add for `member`. The Redis server redirects clients to every member.
    pub(super) fn record_of(&self, member: &Member) -> Result<MemberRecord, Failure> {
        if self.handle.0.backups.is_redis_server {
            member.check_client_address().map_err(refused)?;
        }
        Ok(member.record())
    }

    pub(super) fn add_member(&self, member: &Member, end: Instant) -> Result<Answer, Failure> {
        let added = within(end, self.handle.add_member(self.record_of(member)?))?;
        added.map(|_| Answer::Done).map_err(|error| self.failure(&error, end))
    }

    pub(super) fn remove_member(&self, id: NodeId, end: Instant) -> Result<Answer, Failure> {
        let removed = within(end, self.handle.remove_member(id, false))?;
        let was_removed = |all: Vec<MemberStatus>| all.iter().any(|known| known.record.id == id);
        match removed {
            Ok(_) => Ok(Answer::Done),
            // Already removed, which counts as success.
            Err(AdminError::UnknownMember(_))
                if was_removed(within(end, self.handle.members())?) =>
            {
                Ok(Answer::Done)
            }
            Err(AdminError::UnknownMember(_)) => Err(refused(format!(
                "there is no node {id} to remove: no current or former member has that id"
            ))),
            Err(error) => Err(self.failure(&error, end)),
        }
    }
}

fn member_info(member: &MemberStatus) -> MemberInfo {
    let MemberStatus { record, cores, up } = member;
    let MemberRecord { id, client_host, client_port, peer_host, peer_port, admin, .. } = record;
    MemberInfo {
        id: id.0,
        version: record.version,
        removed: record.removed,
        client: format!("{client_host}:{client_port}"),
        peer: format!("{peer_host}:{peer_port}"),
        admin: admin.clone(),
        cores: *cores,
        up: *up,
    }
}
