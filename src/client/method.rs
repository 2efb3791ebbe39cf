//! The etcd RPCs that the client can call.

/// Defines `Method` and its paths from a single list, so that every method has a path.
macro_rules! methods {
    ($($name:ident => $path:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Method {
            $($name,)*
        }

        impl Method {
            pub const ALL: &[Method] = &[$(Method::$name,)*];

            pub fn path(self) -> &'static str {
                match self {
                    $(Method::$name => $path,)*
                }
            }
        }
    };
}

methods! {
    Put => "/etcdserverpb.KV/Put",
    Range => "/etcdserverpb.KV/Range",
    RangeStream => "/etcdserverpb.KV/RangeStream",
    Txn => "/etcdserverpb.KV/Txn",
    DeleteRange => "/etcdserverpb.KV/DeleteRange",
    Compact => "/etcdserverpb.KV/Compact",
    Watch => "/etcdserverpb.Watch/Watch",
    LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
    LeaseRevoke => "/etcdserverpb.Lease/LeaseRevoke",
    LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
    LeaseTimeToLive => "/etcdserverpb.Lease/LeaseTimeToLive",
    LeaseLeases => "/etcdserverpb.Lease/LeaseLeases",
    MemberAdd => "/etcdserverpb.Cluster/MemberAdd",
    MemberRemove => "/etcdserverpb.Cluster/MemberRemove",
    MemberUpdate => "/etcdserverpb.Cluster/MemberUpdate",
    MemberList => "/etcdserverpb.Cluster/MemberList",
    MemberPromote => "/etcdserverpb.Cluster/MemberPromote",
    Alarm => "/etcdserverpb.Maintenance/Alarm",
    Status => "/etcdserverpb.Maintenance/Status",
    Defragment => "/etcdserverpb.Maintenance/Defragment",
    HashKv => "/etcdserverpb.Maintenance/HashKV",
    Snapshot => "/etcdserverpb.Maintenance/Snapshot",
    MoveLeader => "/etcdserverpb.Maintenance/MoveLeader",
    Downgrade => "/etcdserverpb.Maintenance/Downgrade",
    Authenticate => "/etcdserverpb.Auth/Authenticate",
    AuthEnable => "/etcdserverpb.Auth/AuthEnable",
    AuthDisable => "/etcdserverpb.Auth/AuthDisable",
    AuthStatus => "/etcdserverpb.Auth/AuthStatus",
    UserAdd => "/etcdserverpb.Auth/UserAdd",
    UserGet => "/etcdserverpb.Auth/UserGet",
    UserList => "/etcdserverpb.Auth/UserList",
    UserDelete => "/etcdserverpb.Auth/UserDelete",
    UserChangePassword => "/etcdserverpb.Auth/UserChangePassword",
    UserGrantRole => "/etcdserverpb.Auth/UserGrantRole",
    UserRevokeRole => "/etcdserverpb.Auth/UserRevokeRole",
    RoleAdd => "/etcdserverpb.Auth/RoleAdd",
    RoleGet => "/etcdserverpb.Auth/RoleGet",
    RoleList => "/etcdserverpb.Auth/RoleList",
    RoleDelete => "/etcdserverpb.Auth/RoleDelete",
    RoleGrantPermission => "/etcdserverpb.Auth/RoleGrantPermission",
    RoleRevokePermission => "/etcdserverpb.Auth/RoleRevokePermission",
}

impl Method {
    /// Whether the RPC is read-only, and so can be retried safely when its outcome is unknown.
    pub fn only_reads(self) -> bool {
        use Method::*;
        matches!(
            self,
            Range
                | RangeStream
                | LeaseTimeToLive
                | LeaseLeases
                | MemberList
                | Status
                | HashKv
                | AuthStatus
                | Authenticate
                | UserGet
                | UserList
                | RoleGet
                | RoleList
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::schema::METHODS;

    #[test]
    fn every_method_path_exists_in_the_schema() {
        for method in Method::ALL {
            assert!(METHODS.iter().any(|known| known.path == method.path()), "{method:?}");
        }
    }
}
