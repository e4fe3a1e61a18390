package etcd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// etcd's JSON API has the same methods and messages as its gRPC API, mapped by the rules of grpc-gateway. Both use the
// same handlers.

const (
	// maxBodyBytes bounds the body of a request: base64 makes it a third longer than MaxRequestBytes.
	maxBodyBytes = 2 * MaxRequestBytes
	// bodyTimeout bounds reading a body.
	bodyTimeout = 30 * time.Second
	// maxJSONBytes bounds a response before it is encoded as JSON, which takes jsonMemoryFactor times its memory.
	maxJSONBytes     = 128 << 20
	jsonMemoryFactor = 4
)

var (
	jsonMarshalOptions = protojson.MarshalOptions{UseProtoNames: true}
	// jsonUnmarshalOptions accepts both spellings of field names. Each nested transaction adds two levels of recursion.
	jsonUnmarshalOptions = protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: 2*maxTxnOps + 4}
)

// httpStatusByCode maps error codes that are not the server's fault.
var httpStatusByCode = map[codes.Code]int{
	codes.Canceled:           499, // the caller has disconnected
	codes.InvalidArgument:    http.StatusBadRequest,
	codes.DeadlineExceeded:   http.StatusGatewayTimeout,
	codes.NotFound:           http.StatusNotFound,
	codes.AlreadyExists:      http.StatusConflict,
	codes.PermissionDenied:   http.StatusForbidden,
	codes.Unauthenticated:    http.StatusUnauthorized,
	codes.ResourceExhausted:  http.StatusTooManyRequests,
	codes.FailedPrecondition: http.StatusBadRequest,
	codes.Aborted:            http.StatusConflict,
	codes.OutOfRange:         http.StatusBadRequest,
	codes.Unimplemented:      http.StatusNotImplemented,
	codes.Unavailable:        http.StatusServiceUnavailable,
}

var (
	errNoPath   = status.Error(codes.NotFound, "Not Found")
	errOnlyPost = status.Error(codes.Unimplemented, "Method Not Allowed")
)

// serveJSON answers a call of the JSON API.
func (s *Server) serveJSON(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	m, ok := s.methods[r.URL.Path]
	switch {
	case !ok && strings.HasPrefix(r.URL.Path, "/v3/auth/"):
		writeError(w, errManagedByKvctl)
		return
	case !ok:
		writeError(w, errNoPath)
		return
	case r.Method != http.MethodPost:
		writeError(w, errOnlyPost)
		return
	}
	body, err := readBody(w, r)
	if err != nil {
		writeError(w, err)
		return
	}
	in := jsonMessageDecoder{json.NewDecoder(bytes.NewReader(body))}
	ctx, cancel, err := callContext(r)
	if err != nil {
		writeError(w, err)
		return
	}
	defer cancel()
	if m.streamDesc != nil {
		s.streamJSON(ctx, messageChunkWriter{w}, m, in)
		return
	}
	resp, err := m.unaryDesc.Handler(m.impl, ctx, in.decodeSingle, s.interceptUnary)
	if err == nil {
		err = s.sendJSON(gateway.DeadlineWriter{ResponseWriter: w}, resp, "", "")
	}
	if err != nil {
		writeError(w, err)
	}
}

// timeUnits are the units of the header Grpc-Timeout.
var timeUnits = map[byte]time.Duration{
	'H': time.Hour, 'M': time.Minute, 'S': time.Second, 'm': time.Millisecond, 'u': time.Microsecond, 'n': time.Nanosecond,
}

// maxTimeout bounds Grpc-Timeout, and avoids an overflow.
const maxTimeout = 1000 * time.Hour

// callContext returns the context of a call, with the timeout from its headers.
func callContext(r *http.Request) (context.Context, context.CancelFunc, error) {
	ctx := metadata.NewIncomingContext(r.Context(), metadataOf(r.Header))
	text := r.Header.Get("Grpc-Timeout")
	if text == "" {
		ctx, cancel := context.WithCancel(ctx)
		return ctx, cancel, nil
	}
	last := len(text) - 1
	n, err := strconv.ParseUint(text[:last], 10, 32)
	unit := timeUnits[text[last]]
	if err != nil || unit == 0 {
		return nil, nil, status.Errorf(codes.InvalidArgument, "invalid grpc-timeout: %q must be a number with one of the units H, M, S, m, u and n", text)
	}
	ctx, cancel := context.WithTimeout(ctx, time.Duration(min(float64(n)*float64(unit), float64(maxTimeout))))
	return ctx, cancel, nil
}

// metadataOf returns the headers that calls use, as gRPC metadata.
func metadataOf(h http.Header) metadata.MD {
	md := make(metadata.MD)
	for name, values := range h {
		switch own, ok := strings.CutPrefix(name, "Grpc-Metadata-"); {
		case ok:
			md.Append(own, values...)
		case name == "Authorization" || name == "User-Agent":
			md.Append(name, values...)
		}
	}
	return md
}

// readBody returns the body of a request.
func readBody(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Now().Add(bodyTimeout))    // not all writers support deadlines
	defer func() { _ = control.SetReadDeadline(time.Time{}) }() // the HTTP server reads on, to notice when the caller disconnects
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
	if errors.As(err, new(*http.MaxBytesError)) {
		return nil, errTooLarge
	}
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "incomplete request body: %v", err)
	}
	return body, nil
}

// jsonMessageDecoder decodes the messages in the body of a request.
type jsonMessageDecoder struct{ *json.Decoder }

// decodeNext decodes the next message; io.EOF: there is none.
func (in jsonMessageDecoder) decodeNext(v any) error {
	var raw json.RawMessage
	err := in.Decode(&raw)
	if err == nil {
		err = jsonUnmarshalOptions.Unmarshal(raw, v.(proto.Message))
	}
	if watch, ok := v.(*etcdpb.WatchRequest); ok && err == nil {
		undoStartRounding(watch, raw)
	}
	if err != nil && !errors.Is(err, io.EOF) {
		err = status.Error(codes.InvalidArgument, err.Error())
	}
	return err
}

// roundedStartRE matches the start revision of a watch in exponential notation, in which programs in Lua lose its last
// digits.
var roundedStartRE = regexp.MustCompile(`"start_?[rR]evision"\s*:\s*[0-9.]+[eE]\+?([0-9]{2})\b`)

// undoStartRounding lowers a rounded start revision to the smallest one that it may stand for. So the client misses nothing,
// but may receive the last change again.
func undoStartRounding(req *etcdpb.WatchRequest, raw []byte) {
	found, create := roundedStartRE.FindSubmatch(raw), req.GetCreateRequest()
	if found == nil || create == nil {
		return
	}
	exponent, _ := strconv.Atoi(string(found[1])) // two digits
	create.StartRevision -= int64(gateway.MaxLuaRoundingError(exponent))
}

// decodeSingle decodes the only message of a call. An empty body is an empty message.
func (in jsonMessageDecoder) decodeSingle(v any) error {
	if err := in.decodeNext(v); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// sendJSON sends a message between two texts. Meanwhile its copies in memory count against Server.memory. If it returns
// an error, nothing was sent.
func (s *Server) sendJSON(w io.Writer, v any, before, after string) error {
	if m, ok := v.(largeMessage); ok {
		v = m.Message
		if m.size > maxJSONBytes {
			return errTooLarge
		}
		copies, _ := s.memory.reserve(m.host, jsonMemoryFactor*m.size)
		defer copies.release()
	}
	data, err := jsonMarshalOptions.Marshal(v.(proto.Message))
	if err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	out := bytes.NewBuffer(make([]byte, 0, len(before)+len(data)+len(after)))
	out.WriteString(before)
	_ = json.Compact(out, data) // protojson adds spaces, which differ between builds
	out.WriteString(after)
	_, _ = w.Write(out.Bytes()) // the caller may have gone
	return nil
}

// writeError sends the error of a call.
func writeError(w http.ResponseWriter, err error) {
	told := status.Convert(err)
	writeStatus(w, told)
	data, _ := json.Marshal(jsonError{told.Code(), told.Message()}) // a number and a text
	_, _ = w.Write(data)                                            // the caller may have gone
}

// writeStatus sends the HTTP status for an error.
func writeStatus(w http.ResponseWriter, told *status.Status) {
	if told.Code() == codes.Unauthenticated {
		w.Header().Set("WWW-Authenticate", told.Message())
	}
	w.WriteHeader(httpStatusOf(told))
}

func httpStatusOf(told *status.Status) int {
	if code, ok := httpStatusByCode[told.Code()]; ok {
		return code
	}
	return http.StatusInternalServerError
}

// jsonError is an error as JSON.
type jsonError struct {
	Code    codes.Code `json:"code"`
	Message string     `json:"message,omitempty"`
}

// streamError is the last line of a stream that fails. Besides etcd's fields it has those that clients of older
// versions use.
type streamError struct {
	jsonError

	GRPCCode   codes.Code `json:"grpc_code"`
	HTTPCode   int        `json:"http_code"`
	HTTPStatus string     `json:"http_status"`
}

// messageChunkWriter sends each message of a stream as one HTTP chunk, because some clients, such as python-etcd3gw,
// decode each chunk as a message.
type messageChunkWriter struct{ http.ResponseWriter }

// timeoutPerMiB is how long a client may take to read each MiB of a message.
const timeoutPerMiB = 30 * time.Second

// Write implements http.ResponseWriter.
func (w messageChunkWriter) Write(data []byte) (int, error) {
	most := timeoutPerMiB * time.Duration(1+len(data)>>20)
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(most)) // not all writers support deadlines
	return w.ResponseWriter.Write(data)
}

// Unwrap implements the interface that http.ResponseController looks for.
func (w messageChunkWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// streamJSON serves a stream. Each message is a line of JSON.
func (s *Server) streamJSON(ctx context.Context, w http.ResponseWriter, m method, in jsonMessageDecoder) {
	out := &jsonStream{server: s, w: w, ctx: ctx, in: in}
	err := s.interceptStream(m.impl, out, m.info(), m.streamDesc.Handler)
	if err == nil {
		return
	}
	told := status.Convert(err)
	if !out.started {
		writeStatus(w, told)
	}
	code := httpStatusOf(told)
	_ = json.NewEncoder(w).Encode(map[string]streamError{ // the caller may have gone
		"error": {jsonError{told.Code(), told.Message()}, told.Code(), code, http.StatusText(code)},
	})
}

// jsonStream implements grpc.ServerStream for a JSON request.
type jsonStream struct {
	server  *Server
	w       http.ResponseWriter
	ctx     context.Context //nolint:containedctx // a grpc.ServerStream has one
	in      jsonMessageDecoder
	started bool // something was sent
}

// Context implements grpc.ServerStream.
func (s *jsonStream) Context() context.Context { return s.ctx }

// RecvMsg implements grpc.ServerStream.
func (s *jsonStream) RecvMsg(v any) error { return s.in.decodeNext(v) }

// SendMsg implements grpc.ServerStream.
func (s *jsonStream) SendMsg(v any) error {
	if err := s.server.sendJSON(s.w, v, `{"result":`, "}\n"); err != nil {
		return err
	}
	s.started = true
	if err := http.NewResponseController(s.w).Flush(); err != nil {
		return status.Error(codes.Canceled, err.Error())
	}
	return nil
}

// SetHeader implements grpc.ServerStream. The API uses no headers or trailers.
func (s *jsonStream) SetHeader(metadata.MD) error { return nil }

// SendHeader implements grpc.ServerStream.
func (s *jsonStream) SendHeader(metadata.MD) error { return nil }

// SetTrailer implements grpc.ServerStream.
func (s *jsonStream) SetTrailer(metadata.MD) {}
