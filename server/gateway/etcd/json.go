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

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// etcd's JSON API has the same methods and messages as its gRPC API, mapped by the rules of grpc-gateway. Both use the
// same handlers.
//
// For example, POST /v3/kv/range with the body {"key":"YQ=="} calls KV.Range for the key "a". executeJSON converts the
// headers to gRPC metadata, reads the whole body, and calls the generated gRPC handler with a JSON decoder.
//
// The body of a streaming request may hold several messages. It too is read in full first, so the client cannot send more
// later. Each response is a line {"result":...}, and a failed stream ends with a line {"error":...}.

const (
	// maxBodyBytes bounds the body of a request: base64 makes it a third longer than MaxRequestBytes.
	maxBodyBytes = 2 * MaxRequestBytes
	// bodyTimeout bounds reading a body.
	bodyTimeout = 30 * time.Second
	// jsonStreamBytes is the cost of an open stream without its request body: goroutines, timers and buffers.
	jsonStreamBytes = 32 << 10
)

var (
	jsonMarshalOptions = protojson.MarshalOptions{UseProtoNames: true}
	// jsonUnmarshalOptions accepts both spellings of field names. Each nested transaction adds two levels of recursion.
	jsonUnmarshalOptions = protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: 2*maxTxnOps + 4}
)

// httpStatusByCode maps gRPC codes to HTTP statuses. All other codes map to 500.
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

// serveJSON handles a request to the JSON API.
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

	exchange := s.memory.NewExchange(w, r, nil /* slots */)
	defer exchange.Close()
	if err := s.executeJSON(exchange, r, m); err != nil {
		writeError(w, err)
	}
}

// executeJSON executes a request. If it returns an error, nothing was sent.
func (s *Server) executeJSON(w *gateway.Exchange, r *http.Request, m method) error {
	ctx, cancel, err := callContext(r)
	if err != nil {
		return err
	}
	defer cancel()

	// A client that is logging in has no credentials yet, and may send a chunked body.
	limit := maxBodyBytes
	if strings.HasSuffix(r.URL.Path, "/auth/authenticate") {
		limit = memory.SmallBytes
	} else if w.MayHaveLargeBody() {
		if err := s.authenticate(ctx); err != nil {
			return err
		}
	}
	body, err := readBody(ctx, w, limit)
	if err != nil {
		return s.rejectUnread(err)
	}
	bodyBytes, err := w.ReserveJSON(ctx, body)
	if err != nil {
		return s.rejectUnread(err)
	}

	in := jsonMessageDecoder{json.NewDecoder(bytes.NewReader(body))}
	if m.streamDesc != nil {
		// A stream is long-lived, so its body is charged to stream memory instead of request memory.
		w.Release()
		reservation := s.streamMemory.For(w.Host)
		if !reservation.TryResize(jsonStreamBytes + bodyBytes) {
			return s.rejectUnread(errTooManyRequests)
		}
		defer reservation.Release()
		s.streamJSON(ctx, w, m, in)
		return nil
	}

	resp, err := m.unaryDesc.Handler(m.impl, ctx, in.decodeSingle, s.interceptUnary)
	if err != nil {
		return err
	}
	data, err := encodeJSON(w, resp, "" /* prefix */, "" /* suffix */)
	if err != nil {
		return err
	}
	_, _ = w.Write(data) // the client may have disconnected
	return nil
}

// timeUnits are the units of the header Grpc-Timeout.
var timeUnits = map[byte]time.Duration{
	'H': time.Hour,
	'M': time.Minute,
	'S': time.Second,
	'm': time.Millisecond,
	'u': time.Microsecond,
	'n': time.Nanosecond,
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
		return nil, nil, status.Errorf(codes.InvalidArgument,
			"invalid grpc-timeout: %q must be a number with one of the units H, M, S, m, u and n", text)
	}

	// Multiply as floats, because the product can overflow a Duration.
	nanos := min(float64(n)*float64(unit), float64(maxTimeout))
	ctx, cancel := context.WithTimeout(ctx, time.Duration(nanos))
	return ctx, cancel, nil
}

// metadataOf converts the HTTP headers that the handlers need to gRPC metadata.
func metadataOf(h http.Header) metadata.MD {
	md := make(metadata.MD)
	for name, values := range h {
		key, isMetadata := strings.CutPrefix(name, "Grpc-Metadata-")
		switch {
		case isMetadata:
			md.Append(key, values...)
		case name == "Authorization" || name == "User-Agent":
			md.Append(name, values...)
		}
	}
	return md
}

// readBody returns the body of a request.
func readBody(ctx context.Context, w *gateway.Exchange, limit int) ([]byte, error) {
	body, err := w.ReadBody(ctx, limit, bodyTimeout)
	if errors.Is(err, memory.ErrOverloaded) {
		return nil, errTooManyRequests
	}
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

// decodeNext decodes the next message. It returns io.EOF at the end of the body.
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
		err = status.Error(codes.InvalidArgument, gateway.TruncateError(err.Error()))
	}
	return err
}

// roundedStartRE matches a watch start revision in exponential notation. Lua applications encode large numbers that way,
// which drops the last digits.
var roundedStartRE = regexp.MustCompile(`"start_?[rR]evision"\s*:\s*[0-9.]+[eE]\+?([0-9]{2})\b`)

// undoStartRounding lowers a rounded start revision by the maximum rounding error. The client then misses no events, but
// may receive the last one again.
func undoStartRounding(req *etcdpb.WatchRequest, raw []byte) {
	found := roundedStartRE.FindSubmatch(raw)
	create := req.GetCreateRequest()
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

// encodeJSON encodes a message between prefix and suffix, and charges it to the exchange. The charge does not block,
// because the handler has already waited for that memory.
func encodeJSON(w *gateway.Exchange, v any, prefix, suffix string) ([]byte, error) {
	data, err := jsonMarshalOptions.Marshal(v.(proto.Message))
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}

	out := bytes.NewBuffer(make([]byte, 0, len(prefix)+len(data)+len(suffix)))
	out.WriteString(prefix)
	_ = json.Compact(out, data) // protojson adds spaces, which differ between builds
	out.WriteString(suffix)
	return out.Bytes(), toEtcdError(w.Response.Overdraw(out.Len()))
}

// writeError sends the error of a call.
func writeError(w http.ResponseWriter, err error) {
	st := status.Convert(err)
	writeStatus(w, st)
	data, _ := json.Marshal(jsonError{Code: st.Code(), Message: st.Message()}) // cannot fail
	// The write fails only if the client has disconnected.
	_, _ = w.Write(data)
}

// writeStatus sends the HTTP status for an error.
func writeStatus(w http.ResponseWriter, st *status.Status) {
	if st.Code() == codes.Unauthenticated {
		w.Header().Set("WWW-Authenticate", st.Message())
	}
	w.WriteHeader(httpStatusOf(st))
}

func httpStatusOf(st *status.Status) int {
	if code, ok := httpStatusByCode[st.Code()]; ok {
		return code
	}
	return http.StatusInternalServerError
}

// jsonError is an error as JSON.
type jsonError struct {
	Code    codes.Code `json:"code"`
	Message string     `json:"message,omitempty"`
}

// streamError is the last line of a failed stream. It also includes the fields that clients of older etcd versions read.
type streamError struct {
	jsonError

	GRPCCode   codes.Code `json:"grpc_code"`
	HTTPCode   int        `json:"http_code"`
	HTTPStatus string     `json:"http_status"`
}

// streamJSON serves a stream. Each message is a line of JSON.
func (s *Server) streamJSON(ctx context.Context, w *gateway.Exchange, m method, in jsonMessageDecoder) {
	w.BeginStream()
	out := &jsonStream{w: w, ctx: context.WithValue(ctx, jsonStreamKey{}, true), in: in}
	err := s.interceptStream(m.impl, out, m.info(), m.streamDesc.Handler)
	if err == nil {
		return
	}

	st := status.Convert(err)
	if !out.started {
		writeStatus(w, st)
	}
	code := httpStatusOf(st)
	lastLine := streamError{
		jsonError:  jsonError{Code: st.Code(), Message: st.Message()},
		GRPCCode:   st.Code(),
		HTTPCode:   code,
		HTTPStatus: http.StatusText(code),
	}
	_ = json.NewEncoder(w).Encode(map[string]streamError{"error": lastLine}) // the client may have disconnected
}

// jsonStreamKey marks the context of a jsonStream.
type jsonStreamKey struct{}

// jsonStream implements grpc.ServerStream for a JSON request.
type jsonStream struct {
	w       *gateway.Exchange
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
	defer s.w.Release()
	data, err := encodeJSON(s.w, v, `{"result":`, "}\n")
	if err != nil {
		return err
	}

	s.started = true
	// Some clients, such as python-etcd3gw, decode each HTTP chunk as a message.
	if err := s.w.WriteChunk(data); err != nil {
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
