package grpcmem

import (
	"fmt"

	"github.com/kvd-io/kvd/internal/memory"
)

// ErrShed is returned by RecvMsg on an urgent connection for a message that got no memory in time. The message is decoded so
// that the handler can reject it, and the stream remains usable.
var ErrShed = fmt.Errorf("request shed: %w", memory.ErrOverloaded)
