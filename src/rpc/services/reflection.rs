//! `grpc.reflection.v1.ServerReflection` and its `v1alpha` alias, through which clients like `grpcurl` get the schemas.
//!
//! As in grpc-go, a file is sent with all its imports, except those already sent on the same stream.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::grpc::{self, Code};
use crate::proto::files::{FILES, File};
use crate::proto::reflection::server_reflection_request::MessageRequest as Query;
use crate::proto::reflection::server_reflection_response::MessageResponse as Reply;
use crate::proto::reflection::{
    ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse,
    ServerReflectionRequest, ServerReflectionResponse, ServiceResponse,
};
use crate::rpc::Core;
use crate::rpc::encode::{Message, decode_nested};
use crate::rpc::error::{self, RpcError};
use crate::rpc::limits;
use crate::rpc::method::{METHODS, Method};
use crate::rpc::scheduler::Class;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::transport::connection::{Call, Caller, Connections, StreamKey};

pub struct ReflectionCall {
    /// Whether the client has half-closed the stream.
    pub has_ended: bool,
    pub method: Method,
    pub decoder: grpc::Decoder,
    /// Names of the `.proto` files whose descriptors were already sent on this reflection stream.
    sent: BTreeSet<&'static str>,
}

impl ReflectionCall {
    pub fn new(method: Method, decoder: grpc::Decoder) -> ReflectionCall {
        ReflectionCall { has_ended: false, method, decoder, sent: BTreeSet::new() }
    }

    fn reply_to(&mut self, query: &Query) -> Reply {
        match query {
            Query::FileByFilename(name) => self.files(find(|file| file.name == name), name),
            Query::FileContainingSymbol(name) => {
                self.files(find(|file| file.symbols.contains(&&name[..])), name)
            }
            Query::FileContainingExtension(wanted) => {
                let wanted = (&wanted.containing_type[..], wanted.extension_number);
                let name = format!("extension {} of {}", wanted.1, wanted.0);
                self.files(find(|file| file.extensions.contains(&wanted)), &name)
            }
            Query::AllExtensionNumbersOfType(name) => extensions_of(name),
            Query::ListServices(_) => services(),
        }
    }

    fn files(&mut self, first: Option<&'static File>, name: &str) -> Reply {
        let Some(first) = first else { return not_found(name) };
        let mut found = Vec::new();
        let mut queue = VecDeque::from([first]);
        while let Some(file) = queue.pop_front() {
            // The requested file always comes first, even if it was sent before.
            if self.sent.insert(file.name) || found.is_empty() {
                found.push(Bytes::from_static(file.encoded));
                queue.extend(file.imports.iter().filter_map(|name| find(|one| one.name == *name)));
            }
        }
        Reply::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto: found })
    }
}

fn find(is_it: impl Fn(&File) -> bool) -> Option<&'static File> {
    FILES.iter().find(|file| is_it(file))
}

fn not_found(name: &str) -> Reply {
    let error_message = format!("not found: {name}");
    Reply::ErrorResponse(ErrorResponse { error_code: Code::NotFound as i32, error_message })
}

fn extensions_of(name: &str) -> Reply {
    if find(|file| file.symbols.contains(&name)).is_none() {
        return not_found(name);
    }
    let all = FILES.iter().flat_map(|file| file.extensions);
    let mut numbers: Vec<i32> =
        all.filter(|(of, _)| *of == name).map(|(_, number)| *number).collect();
    numbers.sort_unstable();
    Reply::AllExtensionNumbersResponse(ExtensionNumberResponse {
        base_type_name: name.to_owned(),
        extension_number: numbers,
    })
}

fn services() -> Reply {
    let names: BTreeSet<&str> = METHODS.iter().map(|known| known.service).collect();
    let service = names.into_iter().map(|name| ServiceResponse { name: name.to_owned() }).collect();
    Reply::ListServicesResponse(ListServiceResponse { service })
}

impl Core {
    /// Handles the next request of a reflection stream, or its end.
    pub(crate) fn serve_reflection(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> Result<SliceStatus, RpcError> {
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return Ok(SliceStatus::Finished);
        };
        if connection.awaits_worker() {
            return Ok(SliceStatus::Waits);
        }
        if let Some(message) = connection.next_message(stream)? {
            self.scheduler.charge(limits::REFLECTION_COST + message.len() as u64);
            self.message(connections, key.connection, stream, message, None);
            return Ok(SliceStatus::More);
        }
        connection.release(stream);
        match connection.calls.get(&stream) {
            Some(Call::Reflection(call)) if call.has_ended && call.decoder.is_within_message() => {
                Err(grpc::Status::end_of_request(true).into())
            }
            Some(Call::Reflection(call)) if call.has_ended => {
                Ok(self.end_response(connections, key, true, Ok(())))
            }
            _ => Ok(SliceStatus::Finished),
        }
    }

    /// Handles one reflection request, and sends its response.
    pub(crate) fn reflect(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        message: Bytes,
    ) -> Result<(), RpcError> {
        let request: ServerReflectionRequest = decode_nested(message, &[5])?;
        let Some(connection) = connections.touch(caller.connection) else { return Ok(()) };
        // The responses cannot be paused, so a client that does not read them has to be rejected.
        if connection.is_full_for(Class::Read) {
            return Err(error::TOO_MANY_REQUESTS);
        }
        let Some(Call::Reflection(call)) = connection.calls.get_mut(&caller.stream) else {
            return Ok(());
        };
        let Some(query) = &request.message_request else {
            return Err(RpcError::new(Code::InvalidArgument, "empty reflection request"));
        };
        let answer = ServerReflectionResponse {
            message_response: Some(call.reply_to(query)),
            valid_host: request.host.clone(),
            original_request: Some(request),
        };
        connection.send_message(caller.stream, Message::of(&answer));
        self.metrics.sent(caller.method, 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    fn call() -> ReflectionCall {
        ReflectionCall::new(Method::Reflection, grpc::Decoder::new(1 << 20))
    }

    fn sent(reply: Reply) -> Vec<prost_types::FileDescriptorProto> {
        let Reply::FileDescriptorResponse(files) = reply else { panic!("{reply:?}") };
        let decode = |bytes: &Bytes| prost_types::FileDescriptorProto::decode(&bytes[..]).unwrap();
        files.file_descriptor_proto.iter().map(decode).collect()
    }

    #[test]
    fn looking_up_a_method_returns_its_proto_file_with_all_imports() {
        for known in METHODS {
            let symbol = format!("{}.{}", known.service, known.name);
            let files = sent(call().reply_to(&Query::FileContainingSymbol(symbol)));
            let services = |file: &prost_types::FileDescriptorProto| {
                let name = |one: &prost_types::ServiceDescriptorProto| {
                    format!("{}.{}", file.package(), one.name())
                };
                file.service.iter().map(name).collect::<Vec<_>>()
            };
            assert!(services(&files[0]).contains(&known.service.to_owned()));
            let names: BTreeSet<&str> = files.iter().map(|file| file.name()).collect();
            assert_eq!(names.len(), files.len(), "each once");
            let imports = files.iter().flat_map(|file| &file.dependency);
            assert!(imports.clone().count() > 0 || files.len() == 1);
            for import in imports {
                assert!(names.contains(&import[..]), "{import} is missing for {}", known.path);
            }
        }
    }

    #[test]
    fn every_proto_file_is_found_by_its_name_and_by_each_of_its_symbols() {
        for file in FILES {
            let found = sent(call().reply_to(&Query::FileByFilename(file.name.to_owned())));
            assert_eq!(found[0].name(), file.name);
            assert!(!file.symbols.is_empty());
            for symbol in file.symbols {
                let asked = Query::FileContainingSymbol((*symbol).to_owned());
                assert_eq!(sent(call().reply_to(&asked))[0].name(), file.name, "{symbol}");
            }
        }
        for symbol in [
            "etcdserverpb.Compare.CompareResult",
            "mvccpb.Event.PUT",
            "etcdserverpb.Compare.target_union",
        ] {
            let asked = Query::FileContainingSymbol(symbol.to_owned());
            sent(call().reply_to(&asked));
        }
    }

    #[test]
    fn reflection_stream_does_not_resend_imported_proto_files() {
        let mut call = call();
        let kv = Query::FileContainingSymbol("etcdserverpb.KV".to_owned());
        let lease = Query::FileContainingSymbol("etcdserverpb.Lease".to_owned());
        assert!(sent(call.reply_to(&kv)).len() > 1);
        assert_eq!(sent(call.reply_to(&kv)).len(), 1);
        assert_eq!(sent(call.reply_to(&lease)).len(), 1, "its import came before");
    }

    #[test]
    fn reflection_lists_services_and_extensions_and_rejects_unknown_names() {
        let options = "google.protobuf.MessageOptions";
        let Reply::AllExtensionNumbersResponse(numbers) = extensions_of(options) else { panic!() };
        assert_eq!(numbers.extension_number, [50_000]);
        let Reply::AllExtensionNumbersResponse(none) = extensions_of("mvccpb.KeyValue") else {
            panic!()
        };
        assert!(none.extension_number.is_empty() && none.base_type_name == "mvccpb.KeyValue");
        let extension = |extension_number| {
            Query::FileContainingExtension(crate::proto::reflection::ExtensionRequest {
                containing_type: options.to_owned(),
                extension_number,
            })
        };
        assert_eq!(sent(call().reply_to(&extension(50_000)))[0].name(), "versionpb.proto");
        let Reply::ListServicesResponse(list) = services() else { panic!() };
        let names: Vec<&str> = list.service.iter().map(|one| &one.name[..]).collect();
        assert!(names.is_sorted() && names.contains(&"etcdserverpb.Watch"));
        assert!(names.contains(&"grpc.reflection.v1.ServerReflection"));
        for missing in [
            Query::FileByFilename("none.proto".to_owned()),
            Query::FileContainingSymbol("etcdserverpb.None".to_owned()),
            Query::AllExtensionNumbersOfType("None".to_owned()),
            extension(1),
        ] {
            let Reply::ErrorResponse(error) = call().reply_to(&missing) else {
                panic!("{missing:?}")
            };
            assert_eq!(error.error_code, 5);
        }
    }
}
