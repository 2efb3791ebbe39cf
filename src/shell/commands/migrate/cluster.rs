//! Examines a running cluster before a migration.

use super::report::Report;
use crate::apply::omitted::Omitted;
use crate::ctl::failure::Failure;
use crate::proto::etcdserverpb::StatusResponse;
use crate::shell::commands::ctl::{Context, verify};
use crate::version::{CLUSTER_VERSION, OLDEST_ETCD, minor_of};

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
    if statuses().filter(|status| !status.is_learner).count() < 3 {
        report.differs(
            "with fewer than three voters, the cluster does not serve while a member is converted",
        );
    }
    let mut omitted: Vec<Omitted> = statuses().map(|it| Omitted::by_etcd(&it.version)).collect();
    omitted.dedup();
    if omitted.len() > 1 {
        report.differs(
            "the members' releases check requests differently; give all etcd members the same one",
        );
    }
    report.note("keys of the v2 API and the log show only in a data directory; `ringd adopt` checks them first");
    Ok(())
}
