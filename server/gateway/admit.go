package gateway

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/secure/grpctls"
)

// The memory of decoded JSON. Even an element such as 0 or null takes a whole struct, if its array decodes to a slice of them.
const (
	jsonElementBytes = 512
	jsonMemberBytes  = 64
)

// Authenticator is a node that checks credentials without a request to the cluster.
type Authenticator interface {
	// Authenticate returns a gRPC status if authentication is enabled and the credentials are missing or invalid.
	Authenticate(ctx context.Context, api, token, addr string, certificate grpctls.Info) error
}

// Authenticate checks a client's credentials before its large request is read. Errors: client.ErrUnauthenticated and
// ErrRightsUnavailable.
func Authenticate(ctx context.Context, node Authenticator, api string, creds Credentials) error {
	switch result := status.Convert(node.Authenticate(ctx, api, creds.Token, creds.Addr, creds.Certificate)); result.Code() {
	case codes.OK:
		return nil
	case codes.Unauthenticated:
		return fmt.Errorf("%w: %s", client.ErrUnauthenticated, result.Message())
	default:
		return ErrRightsUnavailable
	}
}

// MayHaveLargeBody reports whether the client must be authenticated before ReadBody.
func (x *Exchange) MayHaveLargeBody() bool {
	return x.request.ContentLength < 0 || x.request.ContentLength > memory.SmallBytes
}

// ReserveJSON waits for the memory to decode the result of ReadBody, and returns the whole charge for the body. The caller
// acquires a slot afterwards. Errors: memory.ErrTooComplex and memory.ErrOverloaded.
func (x *Exchange) ReserveJSON(ctx context.Context, body []byte) (int, error) {
	decoded := decodedJSONBytes(body)
	if decoded > memory.MaxDecodedBytes {
		return 0, memory.ErrTooComplex
	}

	size := memory.WithDecoded(bodyCopies*len(body), decoded)
	if x.body.TryResize(size) {
		return size, nil
	}
	x.releaseSlot()
	return size, x.body.Grow(ctx, size)
}

// decodedJSONBytes estimates the structs, slices and maps that decoding data would allocate. It stops counting beyond
// memory.MaxDecodedBytes, and leaves syntax errors to the decoder.
func decodedJSONBytes(data []byte) (size int) {
	// The cost of an item in each open array and object.
	open := make([]uint16, 0, 16)
	inString := false
	for i := 0; i < len(data) && size <= memory.MaxDecodedBytes; i++ {
		switch c := data[i]; {
		case c == '"':
			inString = !inString
		case inString && c == '\\':
			i++
		case inString:
		case c == '[':
			open = append(open, jsonElementBytes)
			size += jsonElementBytes
		case c == '{':
			open = append(open, jsonMemberBytes)
			size += jsonMemberBytes
		case len(open) == 0:
		case c == ',':
			size += int(open[len(open)-1])
		case c == ']', c == '}':
			open = open[:len(open)-1]
		}
	}
	return size
}
