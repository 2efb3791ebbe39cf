//! Examines a running cluster before a migration.

use prost::Message;

use super::report::Report;
use crate::apply::omitted::Omitted;
use crate::client::Method;
use crate::ctl::failure::Failure;
use crate::proto::etcdserverpb::{AuthRoleGetRequest, AuthRoleGetResponse, StatusResponse};
use crate::shell::commands::ctl::{Context, verify};
use crate::version::{CLUSTER_VERSION, OLDEST_ETCD, VERSION, minor_of};

/// A list of users or roles. The generated types fail to decode if a name is not UTF-8.
#[derive(Message)]
struct Names {
    #[prost(bytes = "vec", repeated, tag = "2")]
    names: Vec<Vec<u8>>,
}

pub fn examine(context: &mut Context, report: &mut Report) -> Result<(), Failure> {
    let members = verify::examine(context, &mut |what, result| {
        if let Err(text) = result {
            report.blocks(&format!("{what}: {text}; make the cluster healthy first"));
        }
    })?;
    for (name, status) in &members {
        let StatusResponse { version, .. } = status;
        if minor_of(version) < Some(OLDEST_ETCD) {
            report.blocks(&format!("{name} runs etcd {version}; upgrade the cluster to 3.5 first"));
        } else if minor_of(version) > minor_of(CLUSTER_VERSION) {
            report.blocks(&format!(
                "{name} runs etcd {version}, which this release of ringd does not know"
            ));
        }
        report.needs(name, u64::try_from(status.db_size).unwrap_or_default());
    }
    let statuses = || members.iter().map(|(_, status)| status);
    if statuses().any(|it| it.downgrade_info.as_ref().is_some_and(|info| info.enabled)) {
        report.differs("a downgrade is in progress, and cannot end beside ringd members; finish or cancel it first");
    }
    // With one or two voters, stopping any of them loses the quorum.
    if statuses().filter(|status| !status.is_learner).count() < 3 {
        report.differs(
            "with fewer than three voters, the cluster does not serve while a member is converted",
        );
    }
    // ringd members report the newest version.
    let of_etcd = statuses().filter(|status| status.version != VERSION);
    let mut omitted: Vec<Omitted> = of_etcd.map(|it| Omitted::by_etcd(&it.version)).collect();
    omitted.dedup();
    if omitted.len() > 1 {
        report.differs(
            "the members' releases check requests differently; give all etcd members the same one",
        );
    }
    // These calls have empty requests.
    let [users, roles] = [Method::UserList, Method::RoleList]
        .map(|method| context.try_call::<Names>(method, &()).unwrap_or_default().names);
    if users.iter().chain(&roles).any(|name| str::from_utf8(name).is_err()) {
        report.blocks(
            "the name of a user or role is not valid UTF-8; replace it with one whose name is",
        );
    }
    for role in roles.into_iter().filter_map(|name| String::from_utf8(name).ok()) {
        let request = AuthRoleGetRequest { role };
        let found = context.try_call::<AuthRoleGetResponse>(Method::RoleGet, &request);
        let granted = found.map(|it| it.perm).unwrap_or_default();
        if granted.len() > 12 && granted.windows(2).any(|pair| pair[0].key == pair[1].key) {
            report.differs(&format!(
                "role {:?} has more than 12 permissions, and two begin at the same key; unless `etcd --version` shows Go 1.24 \
                 or later, compare its permissions on each new member, and grant it nothing until the migration ends",
                request.role
            ));
        }
    }
    report.note("keys of the v2 API and the log show only in a data directory; `ringd adopt` checks them first");
    Ok(())
}
