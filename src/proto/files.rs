//! The compiled schema files for gRPC reflection, with etcd's spelling of every name. `build.rs` generates the table.

#[derive(Debug)]
pub struct File {
    pub name: &'static str,
    /// The names of the schema files that this one imports.
    pub imports: &'static [&'static str],
    /// The fully qualified names of everything that this file defines.
    pub symbols: &'static [&'static str],
    /// The extensions that this file defines, as (extended message, field number).
    pub extensions: &'static [(&'static str, i32)],
    /// The file as an encoded `google.protobuf.FileDescriptorProto`.
    pub encoded: &'static [u8],
}

include!(concat!(env!("OUT_DIR"), "/files.rs"));
