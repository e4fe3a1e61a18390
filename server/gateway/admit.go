package gateway

import (
	"context"
	"fmt"
	"net/http"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/textfile"
)

// Estimated memory per decoded JSON item. Even an element such as 0 or null takes a whole struct if its array decodes to a
// slice of structs.
const (
	jsonElementBytes = 512
	jsonMemberBytes  = 64
)

// maxJSONStringBytes fits the largest value in base64. Strings are limited because a decoder copies each one several
// times, and again to quote it in an error.
const maxJSONStringBytes = 3 << 20

// TruncateError shortens an error message, which may quote a large request. Error responses are not charged to the budget.
func TruncateError(message string) string { return fmt.Sprintf("%.8192s", message) }

// Authenticator is a node that checks credentials without a request to the cluster.
type Authenticator interface {
	// Authenticate returns a gRPC status if authentication is enabled and the credentials are missing or invalid.
	Authenticate(ctx context.Context, api, token, addr string, certificate grpctls.Info) error
}

// Authenticate checks a client's credentials before its large request is read. Errors: client.ErrUnauthenticated and
// ErrPermissionsUnavailable.
func Authenticate(ctx context.Context, node Authenticator, api string, creds Credentials) error {
	err := node.Authenticate(ctx, api, creds.Token, creds.Addr, creds.Certificate)
	result := status.Convert(err)
	switch result.Code() {
	case codes.OK:
		return nil
	case codes.Unauthenticated:
		return fmt.Errorf("%w: %s", client.ErrUnauthenticated, result.Message())
	default:
		return ErrPermissionsUnavailable
	}
}

// MayHaveLargeBody reports whether the client must be authenticated before ReadBody.
func (x *Exchange) MayHaveLargeBody() bool {
	return x.request.ContentLength < 0 || x.request.ContentLength > memory.SmallBytes
}

// ReserveJSON waits for the memory to decode the result of ReadBody, and returns the whole charge for the body. The caller
// acquires a slot afterwards. Errors: client.ErrValueTooLarge, memory.ErrTooComplex and memory.ErrOverloaded.
func (x *Exchange) ReserveJSON(ctx context.Context, body []byte) (int, error) {
	decoded, longestString := decodedJSONBytes(body)
	if longestString > maxJSONStringBytes {
		return 0, fmt.Errorf("%w: a JSON string exceeds %d MiB", client.ErrValueTooLarge, maxJSONStringBytes>>20)
	}
	if decoded > memory.MaxDecodedBytes {
		return 0, memory.ErrTooComplex
	}

	size := memory.WithDecoded(bodyCopies*len(body), decoded)
	if x.isInBatch || x.body.TryResize(size) {
		return size, nil
	}
	x.releaseSlot()
	return size, x.body.Grow(ctx, size)
}

// batchedResponseBytes is the memory of a response in a batch, beyond the size of its request.
const batchedResponseBytes = 256

// ReserveBatch turns a request whose body contains the JSON bodies of other requests into a batch. Its charge then covers these bodies
// until it ends, so that they are charged once and never wait for memory that their batch holds. It gives up its slot, because each
// request needs one of its own; see NewInBatch. Errors: memory.ErrOverloaded.
func (x *Exchange) ReserveBatch(ctx context.Context, bodies []string) error {
	x.releaseSlot()
	x.isBatch = true
	size := x.body.Bytes()
	for _, body := range bodies {
		size += batchedResponseBytes
		encoded := bodyCopies * len(body)
		if decoded, _ := decodedJSONBytes([]byte(body)); decoded <= memory.MaxDecodedBytes { // ReserveJSON rejects the others
			size += memory.WithDecoded(encoded, decoded) - encoded
		}
	}
	return x.body.Grow(ctx, size)
}

// NewInBatch is NewExchange for a request of a batch. The caller acquires its slot before it starts a goroutine for it, so the
// concurrency limit bounds the cost of these requests like that of any other.
func (m *Memory) NewInBatch(batch *Exchange, w http.ResponseWriter, r *http.Request) *Exchange {
	x := m.NewExchange(w, r, batch.slots)
	x.isInBatch = true
	return x
}

// decodedJSONBytes estimates the structs, slices and maps that decoding data would allocate. It stops counting beyond
// memory.MaxDecodedBytes, and leaves syntax errors to the decoder.
func decodedJSONBytes(data []byte) (size, longestString int) {
	// itemCosts is a stack with the per-item cost of each enclosing array and object.
	itemCosts := make([]uint16, 0, 16)
	for i := 0; i < len(data) && size <= memory.MaxDecodedBytes; i++ {
		switch c := data[i]; {
		case c == '"':
			end, length := textfile.ScanJSONString(data[i:])
			i += end
			longestString = max(longestString, length)
		case c == '[':
			itemCosts = append(itemCosts, jsonElementBytes)
			size += jsonElementBytes
		case c == '{':
			itemCosts = append(itemCosts, jsonMemberBytes)
			size += jsonMemberBytes
		case len(itemCosts) == 0:
			continue // outside any array or object
		case c == ',':
			size += int(itemCosts[len(itemCosts)-1])
		case c == ']', c == '}':
			itemCosts = itemCosts[:len(itemCosts)-1]
		}
	}
	return size, longestString
}
