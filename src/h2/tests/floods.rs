//! Tests of flood protection. Each flood must end with GOAWAY ENHANCE_YOUR_CALM in bounded memory, while legitimate use
//! of the same frames must not.

use super::*;

/// Feeds `input(round)` to the connection for up to `rounds` rounds, stopping at a connection error. Returns that error
/// if any, the number of completed rounds, and the connection's peak memory use in bytes.
fn flood(
    connection: &mut Connection,
    rounds: u32,
    mut input: impl FnMut(u32) -> Vec<u8>,
) -> (Option<Fatal>, u32, usize) {
    let mut kept_max = 0;
    for round in 0..rounds {
        if let Err(fatal) = connection.receive(Bytes::from(input(round)), 0) {
            return (Some(fatal), round, kept_max);
        }
        events(connection);
        kept_max = kept_max.max(kept_bytes(connection));
    }
    (None, rounds, kept_max)
}

/// Estimates the memory that the client has made the connection hold.
fn kept_bytes(connection: &Connection) -> usize {
    connection.queued_total() + connection.partial.capacity() + connection.stream_count() * 512
}

fn assert_enhance_your_calm(outcome: (Option<Fatal>, u32, usize), rounds: u32, kept_max: usize) {
    let (fatal, ended_after, kept) = outcome;
    assert_eq!(fatal.map(|fatal| fatal.code), Some(ErrorCode::ENHANCE_YOUR_CALM), "{fatal:?}");
    assert_eq!(ended_after, rounds);
    assert!(kept <= kept_max, "{kept} octets kept");
}

fn cancel(stream: u32) -> Vec<u8> {
    frame(Kind::RstStream, 0, stream, &8u32.to_be_bytes())
}

#[test]
fn rapid_reset_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let outcome = flood(&mut connection, 10_000, |round| {
        [request(2 * round + 1, ES), cancel(2 * round + 1)].concat()
    });
    assert_enhance_your_calm(outcome, 4_096, 1_000);
}

#[test]
fn resets_after_response_headers_are_not_rate_limited() {
    let mut connection = started(Limits::default(), &[]);
    let block = encode_block(&[(b":status", b"200")]);
    for round in 0..10_000 {
        let stream = 2 * round + 1;
        connection.receive(Bytes::from(request(stream, 0)), 0).unwrap();
        connection.send_headers(StreamId(stream), &block, false);
        connection.receive(Bytes::from(cancel(stream)), 0).unwrap();
        output(&mut connection);
        events(&mut connection);
    }
}

#[test]
fn resets_at_a_moderate_rate_are_allowed() {
    let mut connection = started(Limits::default(), &[]);
    for round in 0..10_000 {
        let input = [request(2 * round + 1, ES), cancel(2 * round + 1)].concat();
        connection.receive(Bytes::from(input), u64::from(round)).unwrap();
        events(&mut connection);
    }
}

#[test]
fn flood_of_stream_errors_ends_the_connection() {
    let provocations: [fn(u32) -> Vec<u8>; 6] = [
        |stream| [request(stream, 0), window_update(stream, 0)].concat(),
        |stream| [request(stream, 0), window_update(stream, u32::MAX >> 1)].concat(),
        |stream| [request(stream, ES), frame(Kind::Data, 0, stream, b"late")].concat(),
        |stream| [request(stream, ES), request(stream, ES)].concat(),
        |stream| [request(stream, 0), frame(Kind::Priority, 0, stream, b"four")].concat(),
        |stream| frame(Kind::Headers, EH | ES, stream, &[0x83]),
    ];
    for provocation in provocations {
        let mut connection = started(Limits::default(), &[]);
        let outcome = flood(&mut connection, 10_000, |round| provocation(2 * round + 1));
        assert_enhance_your_calm(outcome, 1_024, 14_400);
    }
}

#[test]
fn repeatedly_exceeding_the_stream_limit_ends_the_connection() {
    let limits = Limits { concurrent_streams_max: 10, ..Limits::default() };
    let mut connection = started(limits, &[]);
    let outcome = flood(&mut connection, 10_000, |round| request(2 * round + 1, ES));
    assert_enhance_your_calm(outcome, 1_034, 20_000);
    let frames = output(&mut connection);
    let refused = ErrorCode::REFUSED_STREAM.0.to_be_bytes();
    assert!(frames[..1_024].iter().all(|frame| frame.payload == refused));
}

#[test]
fn continuation_flood_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(frame(Kind::Headers, ES, 1, &[])), 0).unwrap();
    let outcome = flood(&mut connection, 1_000, |_| frame(Kind::Continuation, 0, 1, &[]));
    assert_enhance_your_calm(outcome, 320, 100);
}

#[test]
fn endless_header_block_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let part = [0x82; 16_384];
    connection.receive(Bytes::from(frame(Kind::Headers, ES, 1, &part)), 0).unwrap();
    let outcome = flood(&mut connection, 1_000, |_| frame(Kind::Continuation, 0, 1, &part));
    assert_enhance_your_calm(outcome, 255, 100_000);
}

#[test]
fn hpack_bomb_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let insert = [&[0x40][..], b"\x01a\x7f\x81\x1e", &[b'v'; 4_064 - 96]].concat();
    let bomb = [&insert[..], &[0xbe; 1_100]].concat();
    let fatal = connection.receive(Bytes::from(frame(Kind::Headers, EH | ES, 1, &bomb)), 0);
    assert_eq!(fatal.unwrap_err().code, ErrorCode::ENHANCE_YOUR_CALM);
}

#[test]
fn oversized_header_list_is_a_stream_error() {
    let mut connection = started(Limits::default(), &[]);
    for (stream, value_len, is_served) in
        [(1, 900_000, true), (3, 1 << 20, false), (5, 4_000_000, false), (7, 1, true)]
    {
        let value = vec![b'v'; value_len];
        let block = [request_block(), encode_block(&[(b"a", &value)])].concat();
        let mut input = Vec::new();
        frame::write_headers(StreamId(stream), &[], &block, true, 16_384, &mut input);
        connection.receive(Bytes::from(input), 0).unwrap();
        assert_eq!(events(&mut connection).len(), usize::from(is_served), "{value_len}");
        let frames = output(&mut connection);
        let expected = ErrorCode::FRAME_SIZE_ERROR.0.to_be_bytes();
        assert_eq!(
            frames.first().map(|frame| &frame.payload[..]),
            (!is_served).then_some(&expected[..])
        );
    }
}

/// Clients built on the h2 crate end a request with a separate END_STREAM frame. With many concurrent calls, that frame
/// can arrive long after the server has responded and closed the stream.
#[test]
fn frames_arriving_after_the_server_closed_their_stream_are_ignored() {
    let mut connection = started(Limits::default(), &[]);
    let block = encode_block(&[(b":status", b"200")]);
    for round in 0..20 {
        let streams: Vec<u32> = (0..2_000).map(|n| 2 * (2_000 * round + n) + 1).collect();
        let requests = streams.iter().flat_map(|stream| request(*stream, 0)).collect::<Vec<_>>();
        connection.receive(Bytes::from(requests), 0).unwrap();
        for stream in &streams {
            connection.respond(StreamId(*stream), &block, &b"data"[..], &block);
        }
        output(&mut connection);
        let late = streams.iter().flat_map(|stream| {
            let end = frame(Kind::Data, ES, *stream, &[]);
            [end, window_update(*stream, 5), cancel(*stream)].concat()
        });
        connection.receive(Bytes::from(late.collect::<Vec<_>>()), 0).unwrap();
        assert_eq!(output(&mut connection), [], "late frames get no response");
        events(&mut connection);
    }
    let trailers = frame(Kind::Headers, ES | EH, 1, &encode_block(&[(b"a", b"1")]));
    connection.receive(Bytes::from(trailers), 0).unwrap();
    assert_eq!(output(&mut connection), []);
}

#[test]
fn flood_of_end_stream_on_closed_stream_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let block = encode_block(&[(b":status", b"200")]);
    for n in 0..500 {
        connection.receive(Bytes::from(request(2 * n + 1, 0)), 0).unwrap();
        connection.respond(StreamId(2 * n + 1), &block, &b"data"[..], &block);
        output(&mut connection);
        events(&mut connection);
    }
    let outcome = flood(&mut connection, 10_000, |_| frame(Kind::Data, ES, 1, &[]));
    assert_enhance_your_calm(outcome, 600, 1_000);
}

#[test]
fn skipped_stream_id_cannot_be_opened_later() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(request(5, ES)), 0).unwrap();
    let fatal = connection.receive(Bytes::from(request(3, ES)), 0).unwrap_err();
    assert_eq!(fatal.reason, "stream identifier out of order");
}

#[test]
fn ping_flood_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let outcome = flood(&mut connection, 10_000, |_| frame(Kind::Ping, 0, 0, &[0; 8]));
    assert_eq!(outcome.0.unwrap().reason, "too_many_pings");
    assert_enhance_your_calm(outcome, 3, 100);
}

#[test]
fn bandwidth_estimation_pings_are_allowed() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(request(1, ES)), 0).unwrap();
    connection.send_headers(StreamId(1), &encode_block(&[(b":status", b"200")]), false);
    for round in 0..10_000 {
        connection.send_data(StreamId(1), &[0; 5][..], false);
        let input = [frame(Kind::Ping, 0, 0, &[2; 8]), window_update(0, 5), window_update(1, 5)];
        connection.receive(Bytes::from(input.concat()), round / 100).unwrap();
        output(&mut connection);
    }
}

#[test]
fn settings_flood_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    let outcome = flood(&mut connection, 10_000, |round| settings(&[(0x4, round)]));
    assert_enhance_your_calm(outcome, 99, 1_000);
}

#[test]
fn empty_data_flood_ends_the_connection() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(request(1, 0)), 0).unwrap();
    let outcome = flood(&mut connection, 10_000, |_| frame(Kind::Data, 0, 1, &[]));
    assert_enhance_your_calm(outcome, 100, 1_000);
}

#[test]
fn padding_only_data_frames_count_as_empty_data_flood() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(request(1, 0)), 0).unwrap();
    let padding = [&[255][..], &[0; 255]].concat();
    let outcome = flood(&mut connection, 10_000, |_| frame(Kind::Data, flags::PADDED, 1, &padding));
    assert_enhance_your_calm(outcome, 100, 1_000);
}

#[test]
fn too_many_unread_settings_acks_end_the_connection() {
    let limits = Limits { settings: Rate { burst: u32::MAX, per_second: 0 }, ..Limits::default() };
    let mut connection = started(limits, &[]);
    let outcome = flood(&mut connection, 10_000, |_| settings(&[]));
    assert_enhance_your_calm(outcome, 16_384 / 9, 16_400);
    assert!(!connection.wants_input());
}

#[test]
fn connection_stays_open_if_the_client_reads_its_settings_acks() {
    let limits = Limits { settings: Rate { burst: u32::MAX, per_second: 0 }, ..Limits::default() };
    let mut connection = started(limits, &[]);
    for _ in 0..10_000 {
        connection.receive(Bytes::from(settings(&[])), 0).unwrap();
        let mut out = Vec::new();
        connection.take_output(10, &mut out);
        assert!(connection.wants_input());
    }
}

#[test]
fn input_pauses_while_client_does_not_read_responses() {
    let mut connection = started(Limits::default(), &[]);
    let block = encode_block(&[(b":status", b"200"), (b"x", &[b'x'; 1_000])]);
    let mut stream = 1;
    while connection.wants_input() {
        connection.receive(Bytes::from(request(stream, ES)), 0).unwrap();
        connection.send_headers(StreamId(stream), &block, true);
        stream += 2;
        assert!(stream < 2_000);
    }
    assert!(connection.queued_total() < 300 << 10);
    output(&mut connection);
    assert!(connection.wants_input());
}

#[test]
fn server_queues_data_and_keeps_reading_while_the_send_window_is_zero() {
    let mut connection = started(Limits::default(), &[(0x4, 0)]);
    let reply = Bytes::from(vec![0; 100_000]);
    for stream in [1, 3, 5] {
        connection.receive(Bytes::from(request(stream, ES)), 0).unwrap();
        connection.send_data(StreamId(stream), reply.clone(), true);
        assert_eq!(connection.queued(StreamId(stream)), 100_000);
    }
    assert_eq!(connection.queued_total(), 300_000);
    assert!(!connection.wants_output() && connection.wants_input());
    connection.receive(Bytes::from(cancel(3)), 0).unwrap();
    assert_eq!(connection.queued_total(), 200_000);
    connection.receive(Bytes::from(window_update(1, 100_000)), 0).unwrap();
    let sent: usize = output(&mut connection).iter().map(|frame| frame.payload.len()).sum();
    assert_eq!((sent, connection.queued_total()), (65_535, 134_465));
    connection.go_away(ErrorCode::INTERNAL_ERROR, b"");
    assert_eq!(connection.stream_count(), 0);
    output(&mut connection);
    assert_eq!(connection.queued_total(), 0);
}

#[test]
fn grown_buffers_are_freed_after_a_burst() {
    let mut connection = started(Limits::default(), &[(0x4, 1 << 30)]);
    let count = 5_000;
    let requests: Vec<u8> = (0..count).flat_map(|i| request(2 * i + 1, ES)).collect();
    connection.receive(Bytes::from(requests), 0).unwrap();
    let block = encode_block(&[(b":status", b"200")]);
    for event in events(&mut connection) {
        let Event::Headers { stream, .. } = event else { panic!("{event:?}") };
        connection.respond(stream, &block, vec![0; 10], &block);
    }
    output(&mut connection);
    assert!(connection.events.capacity() <= 1_024);
    assert_eq!(connection.stream_count(), 0);
}

#[test]
fn idle_connection_uses_little_memory() {
    let mut connection = started(Limits::default(), &[]);
    connection.receive(Bytes::from(request(1, ES)), 0).unwrap();
    let block = encode_block(&[(b":status", b"200")]);
    connection.respond(StreamId(1), &block, vec![0; 10], &block);
    events(&mut connection);
    output(&mut connection);
    assert!(size_of::<Connection>() <= 1_024, "{}", size_of::<Connection>());
    assert!(size_of::<stream::Stream>() <= 192, "{}", size_of::<stream::Stream>());
}
