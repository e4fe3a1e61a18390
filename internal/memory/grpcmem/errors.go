package grpcmem

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/memory"
)

// ErrShed is returned by RecvMsg for a request with an ID that got no memory in time. Only its leading fields are decoded, so
// that the handler can reject it. The stream remains usable.
var ErrShed = fmt.Errorf("request shed: %w", memory.ErrOverloaded)

var errMalformed = errors.New("invalid protobuf encoding")
