//! The gRPC reflection stream.

use prost::Message;

use super::fixture::Fixture;
use crate::grpc;
use crate::proto::reflection::{
    ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse,
};
use crate::rpc::limits;
use crate::rpc::method::METHODS;

fn asking(question: MessageRequest) -> ServerReflectionRequest {
    ServerReflectionRequest { host: "a".to_owned(), message_request: Some(question) }
}

#[test]
fn reflection_v1_and_v1alpha_are_served_until_half_close() {
    for path in METHODS.iter().map(|known| known.path).filter(|path| path.contains("reflection")) {
        let mut fixture = Fixture::ready();
        let mut peer = fixture.connect();
        let stream = peer.open(&mut fixture, path, &[]);
        let list = asking(MessageRequest::ListServices("*".to_owned()));
        peer.message(&mut fixture, stream, &list, false);
        fixture.settle();
        peer.take(&mut fixture);
        let answer = &peer.answers[&stream].data[grpc::PREFIX_LEN..];
        let answer = ServerReflectionResponse::decode(answer).unwrap();
        assert_eq!((&answer.valid_host[..], &answer.original_request), ("a", &Some(list.clone())));
        assert!(matches!(answer.message_response, Some(MessageResponse::ListServicesResponse(_))));
        assert_eq!(peer.answers[&stream].status, None, "it goes on");
        peer.message(&mut fixture, stream, &list, true);
        fixture.settle();
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream).0, Some("0"), "{path}");
        let stream = peer.call(&mut fixture, path, &ServerReflectionRequest::default());
        fixture.settle();
        peer.take(&mut fixture);
        assert_eq!(peer.status(stream).0, Some("3"), "an empty request is rejected");
    }
}

#[test]
fn reflection_stream_fails_if_its_client_never_reads_the_responses() {
    let mut fixture = Fixture::ready();
    let mut peer = fixture.connect();
    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let stream = peer.open(&mut fixture, path, &[]);
    let question = asking(MessageRequest::FileContainingSymbol("etcdserverpb.KV".to_owned()));
    let least = 1_000;
    for _ in 0..limits::CONNECTION_OUTPUT_MAX_BYTES / least {
        peer.message(&mut fixture, stream, &question, false);
        fixture.turn();
    }
    peer.grant(&mut fixture, stream, i32::MAX as u32 - 65_535);
    fixture.settle();
    peer.take(&mut fixture);
    assert_eq!(peer.status(stream), (Some("2"), "etcdserver: too many requests"));
    let bytes = peer.answers[&stream].data.len();
    assert!(bytes < 2 * limits::CONNECTION_OUTPUT_MAX_BYTES, "{bytes} bytes were kept");
}
