package hlc

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// AheadError means that a client's revision is further in the future than the tolerated clock skew, and that no shard is
// known to have issued it.
type AheadError struct {
	Revision uint64 // the rejected revision
	Limit    uint64 // highest revision that would have been accepted
}

func (e *AheadError) Error() string {
	when := revision.Time(e.Revision).Format(time.RFC3339)
	return fmt.Sprintf("revision %d is in the future: it corresponds to %s", e.Revision, when)
}
