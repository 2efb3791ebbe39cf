//! `--ringd-root-password-file`: a member that starts and finds authentication off turns it on before it serves.

use prost::Message;

use crate::auth::Kind;
use crate::node::Node;
use crate::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
};

const ROOT: &str = "root";

pub(in crate::node) struct RootUser {
    /// The bcrypt hash in Base64, as requests carry it.
    hashed_password: String,
    next_ms: u64,
}

impl Node {
    /// Keeps this member from serving until authentication is on. If it is off, sets the password of the user root and
    /// turns it on.
    pub(crate) fn require_root_user(&mut self, hashed_password: String) {
        self.requests.root_user = Some(RootUser { hashed_password, next_ms: 0 });
    }

    pub(in crate::node) fn create_root_user(&mut self) {
        if self.requests.root_user.is_none() || !self.is_caught_up() {
            return;
        }
        if self.applier.auth.is_enabled() {
            self.requests.root_user = None;
        }
        let Some(root) =
            self.requests.root_user.as_mut().filter(|root| root.next_ms <= self.now_ms)
        else {
            return;
        };
        root.next_ms = self.now_ms + self.options.election_ms;
        let (name, hashed_password) = (ROOT.to_owned(), root.hashed_password.clone());
        let change = AuthUserChangePasswordRequest {
            name: name.clone(),
            hashed_password,
            ..Default::default()
        };
        let hashed_password = change.hashed_password.clone();
        let add = AuthUserAddRequest { name: name.clone(), hashed_password, ..Default::default() };
        // A request fails if its work is done, or if authentication is on by then. Neither does harm.
        for (kind, request) in [
            (Kind::UserAdd, add.encode_to_vec()),
            (Kind::UserChangePassword, change.encode_to_vec()),
            (Kind::RoleAdd, AuthRoleAddRequest { name: name.clone() }.encode_to_vec()),
            (
                Kind::UserGrantRole,
                AuthUserGrantRoleRequest { user: name.clone(), role: name }.encode_to_vec(),
            ),
            (Kind::Enable, Vec::new()),
        ] {
            let _ = self.propose_for(None, kind as u32, &request);
        }
    }
}
