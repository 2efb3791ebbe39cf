//! The protobuf schemas as tables, for code that handles all message types generically. `build.rs` generates them.

#[derive(Debug)]
pub struct Message {
    /// The fully qualified name, including the package.
    pub name: &'static str,
    /// The fields in declaration order.
    pub fields: &'static [Field],
}

#[derive(Debug)]
pub struct Field {
    pub number: u32,
    pub name: &'static str,
    /// The field's name in JSON. It is in lower camel case, but a name that is capitalized in the `.proto` file, such
    /// as `ID`, keeps its capitals.
    pub json_name: &'static str,
    pub kind: Kind,
    pub repeated: bool,
    /// The name of the `oneof` that contains this field, if any. Such a field is encoded even if it is zero.
    pub oneof: Option<&'static str>,
}

/// The type of a field. `Enum` and `Message` hold an index into `ENUMS` and `MESSAGES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    String,
    Bytes,
    Enum(usize),
    Message(usize),
}

#[derive(Debug)]
pub struct Enum {
    pub name: &'static str,
    pub values: &'static [(i32, &'static str)],
}

#[derive(Debug)]
pub struct Method {
    /// The gRPC path: `/package.Service/Name`.
    pub path: &'static str,
    /// The method's request message type, as an index into [`MESSAGES`].
    pub request: usize,
    /// The method's response message type, as an index into [`MESSAGES`].
    pub response: usize,
    pub client_streams: bool,
    pub server_streams: bool,
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));
