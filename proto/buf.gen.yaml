version: v2
plugins:
  - local: protoc-gen-go
    out: .
    opt: paths=source_relative
  - local: protoc-gen-go-grpc
    out: .
    opt: paths=source_relative
  # Fast encoders and decoders take some 80 lines of Go for each field. So only the messages below have them, and those that
  # they contain: log entries, the streams of the client library, and the frames between nodes.
  - local: protoc-gen-go-vtproto
    out: .
    opt: [paths=source_relative, features=marshal+unmarshal_unsafe+size]
    types:
      - kvd.log.v1
      - kvd.v1.BatchRequest
      - kvd.v1.BatchResponse
      - kvd.v1.RangeRequest
      - kvd.v1.RangeResponse
      - kvd.v1.TxnRequest
      - kvd.v1.TxnResponse
      - kvd.v1.WatchRequest
      - kvd.v1.WatchResponse
      - kvd.peer.v1.CallRequest
      - kvd.peer.v1.CallResponse
      - kvd.peer.v1.Failure
      - kvd.peer.v1.Heartbeats
      - kvd.peer.v1.HeartbeatsReply
      - kvd.peer.v1.Hello
      - kvd.peer.v1.HelloReply
      - kvd.peer.v1.SnapshotBegin
      - kvd.peer.v1.SnapshotProgress
      - kvd.peer.v1.SnapshotResponse
      - kvd.peer.v1.TimeoutNowRequest
      - kvd.peer.v1.TimeoutNowResponse
      - kvd.peer.v1.VoteRequest
      - kvd.peer.v1.VoteResponse
  # The etcd gateway's frequent responses. Its requests keep the standard decoder, which limits recursion.
  - local: protoc-gen-go-vtproto
    out: .
    opt: [paths=source_relative, features=marshal+size]
    types:
      - kvd.etcd.RangeStreamResponse
      - kvd.etcd.TxnResponse
      - kvd.etcd.WatchResponse
