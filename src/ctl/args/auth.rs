//! Commands for users and roles.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{ArgAction, Args, Subcommand};

use super::global::boolean;
use super::kv::bytes;
use crate::ctl::failure::Failure;
use crate::proto::authpb::permission::Type;
use crate::proto::prefix_end;

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Auth {
    /// Enable authentication; the user "root" must already exist
    Enable,
    /// Stop requiring authentication
    Disable,
    /// Show whether authentication is required
    Status,
}

#[derive(Clone, Debug, Subcommand)]
pub enum User {
    /// Add a user
    Add(UserAdd),
    /// Delete a user
    Delete {
        #[arg(value_name = "USER")]
        args: Vec<String>,
    },
    /// Show the roles of a user
    Get(UserGet),
    /// Show all users
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Change the password of a user
    Passwd {
        #[arg(value_name = "USER")]
        args: Vec<String>,
        #[command(flatten)]
        interactive: Interactive,
    },
    /// Grant a role to a user
    GrantRole {
        #[arg(value_name = "USER ROLE")]
        args: Vec<String>,
    },
    /// Revoke a role from a user
    RevokeRole {
        #[arg(value_name = "USER ROLE")]
        args: Vec<String>,
    },
}

#[derive(Clone, Debug, Args)]
pub struct Interactive {
    /// Prompt twice for the password; if false, read it from standard input
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        value_parser = boolean,
        action = ArgAction::Set,
        value_name = "BOOL"
    )]
    pub interactive: bool,
}

#[derive(Clone, Debug, Args)]
pub struct UserAdd {
    /// Name of the new user, as USER or USER:PASSWORD
    #[arg(value_name = "USER")]
    pub args: Vec<String>,
    #[command(flatten)]
    pub interactive: Interactive,
    /// Password of the user
    #[arg(long, value_name = "PASSWORD", default_value = "")]
    pub new_user_password: String,
    /// Create a user who has no password and authenticates by a certificate's common name
    #[arg(long)]
    pub no_password: bool,
}

#[derive(Clone, Debug, Args)]
pub struct UserGet {
    #[arg(value_name = "USER")]
    pub args: Vec<String>,
    /// Also show the permissions of the user's roles
    #[arg(long)]
    pub detail: bool,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Role {
    /// Add a role
    Add {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Delete a role
    Delete {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Show the permissions of a role
    Get {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Show all roles
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Grant a role the permission to read or write keys
    GrantPermission(Grant),
    /// Revoke a permission from a role
    RevokePermission(Revoke),
}

#[derive(Clone, Debug, Args)]
pub struct RoleAndKey {
    /// Apply the permission to all keys that begin with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Apply the permission to all keys greater than or equal to KEY
    #[arg(long)]
    pub from_key: bool,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "grant-permission [OPTIONS] ROLE read|write|readwrite KEY [END]")]
pub struct Grant {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    #[command(flatten)]
    pub range: RoleAndKey,
}

#[derive(Clone, Debug, Args)]
#[command(override_usage = "revoke-permission [OPTIONS] ROLE KEY [END]")]
pub struct Revoke {
    #[arg(hide = true)]
    pub args: Vec<OsString>,
    #[command(flatten)]
    pub range: RoleAndKey,
}

impl Grant {
    /// Validates the arguments. Returns the role, permission type, key and range end.
    pub fn check(&self) -> Result<(String, Type, Bytes, Bytes), Failure> {
        let [role, kind, keys @ ..] = &self.args[..] else { return Err(too_few()) };
        if keys.is_empty() {
            return Err(too_few());
        }
        let kind = kind.to_string_lossy();
        let right = match kind.to_ascii_uppercase().as_str() {
            "READ" => Type::Read,
            "WRITE" => Type::Write,
            "READWRITE" => Type::Readwrite,
            _ => return Err(Failure::arguments(format!("invalid permission type: {kind}"))),
        };
        let (key, end) = self.range.of(keys)?;
        Ok((role.to_string_lossy().into_owned(), right, key, end))
    }
}

fn too_few() -> Failure {
    Failure::arguments(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

impl Revoke {
    /// Validates the arguments of `role revoke-permission`. Returns the role name, the KEY argument as typed, and the
    /// start and end of the key range to send to the server.
    pub fn check(&self) -> Result<(String, Bytes, Bytes, Bytes), Failure> {
        let (role, keys) = match &self.args[..] {
            [role, keys @ ..] if !keys.is_empty() => (role, keys),
            _ => {
                return Err(Failure::arguments(
                    "role revoke-permission command requires role name and key [endkey] as its argument",
                ));
            }
        };
        let (key, end) = self.range.of(keys)?;
        Ok((role.to_string_lossy().into_owned(), bytes(&keys[0]), key, end))
    }
}

impl RoleAndKey {
    fn of(&self, keys: &[OsString]) -> Result<(Bytes, Bytes), Failure> {
        let none = Bytes::from_static(b"\0");
        if self.prefix && self.from_key && (keys.len() == 1 || keys[0].is_empty()) {
            let text = "--from-key and --prefix flags are mutually exclusive";
            return Err(Failure::arguments(text));
        }
        let key = bytes(&keys[0]);
        if key.is_empty() {
            // The key `\0` with the range end `\0` covers all keys.
            let end = if self.prefix || self.from_key { none.clone() } else { Bytes::new() };
            return Ok((none, end));
        }
        let end = match keys.get(1) {
            Some(_) if self.prefix => {
                return Err(Failure::arguments("unexpected endkey argument with --prefix flag"));
            }
            Some(_) if self.from_key => {
                return Err(Failure::arguments("unexpected endkey argument with --from-key flag"));
            }
            Some(end) => bytes(end),
            None if self.prefix => prefix_end(&key),
            None if self.from_key => none,
            None => Bytes::new(),
        };
        Ok((key, end))
    }
}
