//! The `auth`, `user` and `role` commands.

use std::process::ExitCode;

use prost::Message;

use super::context::Context;
use super::{Ended, password};
use crate::client::Method;
use crate::ctl::args::{Auth, Role, User, UserAdd};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::ctl::print::CommandResult;
use crate::proto::{authpb, etcdserverpb as pb};
use crate::shell::commands::ctl::context::failure;
use crate::shell::commands::out;

pub fn auth(auth: Auth, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let mut context = context()?;
    match auth {
        Auth::Enable => {
            enable(&mut context)?;
            out::print("Authentication Enabled\n");
        }
        Auth::Disable => {
            let request = pb::AuthDisableRequest {};
            context.call::<pb::AuthDisableResponse>(Method::AuthDisable, &request)?;
            out::print("Authentication Disabled\n");
        }
        Auth::Status => {
            let response = context.call(Method::AuthStatus, &pb::AuthStatusRequest {})?;
            context.show(&CommandResult::AuthStatus(&response))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Enables authentication. If the user `root` lacks the role `root`, grants that role first.
fn enable(context: &mut Context) -> Result<(), Failure> {
    let request = pb::AuthEnableRequest {};
    match context.try_call::<pb::AuthEnableResponse>(Method::AuthEnable, &request) {
        Ok(_) => return Ok(()),
        Err(error) if error.has_message("root user does not have root role") => {}
        Err(error) => return Err(failure(EXIT_ERROR, &error)),
    }
    let root = || "root".to_owned();
    let role = pb::AuthRoleAddRequest { name: root() };
    match context.try_call::<pb::AuthRoleAddResponse>(Method::RoleAdd, &role) {
        Ok(_) => {}
        Err(error) if error.has_message("role name already exists") => {}
        Err(error) => return Err(failure(EXIT_ERROR, &error)),
    }
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    context.call::<pb::AuthUserGrantRoleResponse>(Method::UserGrantRole, &grant)?;
    context.call::<pb::AuthEnableResponse>(Method::AuthEnable, &request).map(|_| ())
}

pub fn user(user: &User, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    match user {
        User::Add(user) => add(user, context)?,
        User::Delete { args } => {
            let name = one(args, "user delete command requires user name as its argument")?;
            let request = pb::AuthUserDeleteRequest { name: name.clone() };
            let (context, r) = ask(context, Method::UserDelete, &request)?;
            context.show(&CommandResult::UserDelete(name, &r))?;
        }
        User::Get(user) => {
            let name = one(&user.args, "user get command requires user name as its argument")?;
            let mut context = context()?;
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let response: pb::AuthUserGetResponse = context.call(Method::UserGet, &request)?;
            if !user.detail {
                context.show(&CommandResult::UserGet(name, &response))?;
                return Ok(ExitCode::SUCCESS);
            }
            out::print(format!("User: {name}\n"));
            for role in &response.roles {
                out::print("\n");
                let request = pb::AuthRoleGetRequest { role: role.clone() };
                let response = context.call(Method::RoleGet, &request)?;
                context.show(&CommandResult::RoleGet(role, &response))?;
            }
        }
        User::List { args } => {
            none(args, "user list command requires no arguments")?;
            let (context, r) = ask(context, Method::UserList, &pb::AuthUserListRequest {})?;
            context.show(&CommandResult::UserList(&r))?;
        }
        User::Passwd { args, interactive } => {
            let name = one(args, "user passwd command requires user name as its argument")?;
            let password = new_password(name, interactive.interactive)?;
            let request = pb::AuthUserChangePasswordRequest {
                name: name.clone(),
                password,
                ..Default::default()
            };
            let (context, r) = ask(context, Method::UserChangePassword, &request)?;
            context.show(&CommandResult::UserChangePassword(&r))?;
        }
        User::GrantRole { args } => {
            let text = "user grant command requires user name and role name as its argument";
            let [user, role] = &args[..] else { return Err(Failure::arguments(text)) };
            let request = pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            let (context, r) = ask(context, Method::UserGrantRole, &request)?;
            context.show(&CommandResult::UserGrantRole(user, role, &r))?;
        }
        User::RevokeRole { args } => {
            let text = "user revoke-role requires user name and role name as its argument";
            let [user, role] = &args[..] else { return Err(Failure::arguments(text)) };
            let request = pb::AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
            let (context, r) = ask(context, Method::UserRevokeRole, &request)?;
            context.show(&CommandResult::UserRevokeRole(user, role, &r))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn add(user: &UserAdd, context: impl FnOnce() -> Result<Context, Failure>) -> Result<(), Failure> {
    let name = one(&user.args, "user add command requires user name as its argument")?;
    // `NAME:PASSWORD` is split only if no option decides the password. Otherwise the colon is part of the name.
    let (name, password) = match name.split_once(':') {
        _ if user.no_password => (name.as_str(), String::new()),
        _ if !user.new_user_password.is_empty() => (name.as_str(), user.new_user_password.clone()),
        Some(("", _)) => return Err(Failure::arguments("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (name.as_str(), new_password(name, user.interactive.interactive)?),
    };
    let options = Some(authpb::UserAddOptions { no_password: user.no_password });
    let request =
        pb::AuthUserAddRequest { name: name.to_owned(), password, options, ..Default::default() };
    let (context, r) = ask(context, Method::UserAdd, &request)?;
    context.show(&CommandResult::UserAdd(name, &r))
}

fn new_password(user: &str, is_interactive: bool) -> Result<String, Failure> {
    match is_interactive {
        true => password::ask_new(user).map_err(Failure::arguments),
        false => Ok(password::first_word()),
    }
}

pub fn role(role: &Role, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    match role {
        Role::Add { args } => {
            let name = one(args, "role add command requires role name as its argument")?;
            let request = pb::AuthRoleAddRequest { name: name.clone() };
            let (context, r) = ask(context, Method::RoleAdd, &request)?;
            context.show(&CommandResult::RoleAdd(name, &r))?;
        }
        Role::Delete { args } => {
            let name = one(args, "role delete command requires role name as its argument")?;
            let request = pb::AuthRoleDeleteRequest { role: name.clone() };
            let (context, r) = ask(context, Method::RoleDelete, &request)?;
            context.show(&CommandResult::RoleDelete(name, &r))?;
        }
        Role::Get { args } => {
            let name = one(args, "role get command requires role name as its argument")?;
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let (context, r) = ask(context, Method::RoleGet, &request)?;
            context.show(&CommandResult::RoleGet(name, &r))?;
        }
        Role::List { args } => {
            none(args, "role list command requires no arguments")?;
            let (context, r) = ask(context, Method::RoleList, &pb::AuthRoleListRequest {})?;
            context.show(&CommandResult::RoleList(&r))?;
        }
        Role::GrantPermission(grant) => {
            let (name, kind, key, range_end) = grant.check()?;
            let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end });
            let request = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            let (context, r) = ask(context, Method::RoleGrantPermission, &request)?;
            context.show(&CommandResult::RoleGrantPermission(&name, &r))?;
        }
        Role::RevokePermission(revoke) => {
            let (role, given, key, range_end) = revoke.check()?;
            let end = range_end.clone();
            let request =
                pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end };
            let (context, r) = ask(context, Method::RoleRevokePermission, &request)?;
            context.show(&CommandResult::RoleRevokePermission(&role, &given, &end, &r))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the command's context (client and output printer), and makes one unary call with it. Returns the response
/// and the context, which the caller needs to print the response.
fn ask<R: Message + Default>(
    context: impl FnOnce() -> Result<Context, Failure>,
    method: Method,
    request: &impl Message,
) -> Result<(Context, R), Failure> {
    let mut context = context()?;
    let response = context.call(method, request)?;
    Ok((context, response))
}

fn one<'a>(args: &'a [String], too_few: &str) -> Result<&'a String, Failure> {
    let [only] = args else { return Err(Failure::arguments(too_few)) };
    Ok(only)
}

fn none(args: &[String], too_many: &str) -> Result<(), Failure> {
    if args.is_empty() { Ok(()) } else { Err(Failure::arguments(too_many)) }
}
