package keys

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view/internalkeys"
)

// internalFlag is the name of the flag that includes internal keys in a command.
const internalFlag = "internal"

// internalKeysError rejects a delete whose range includes internal keys.
type internalKeysError struct{ key string }

func (e *internalKeysError) Error() string {
	return fmt.Sprintf("the range includes internal kvd keys, such as %q", e.key)
}

// rejectInternalKeys returns an error if [start, end) contains internal keys. A range that starts within an internal
// prefix may include that prefix's keys, because the user is targeting them deliberately.
func rejectInternalKeys(ctx context.Context, c *client.Client, start, end string) error {
	for _, dir := range internalkeys.Directories {
		if internalkeys.Match(start) && strings.HasPrefix(start, dir) {
			continue
		}
		for kv, err := range c.Range(ctx, client.Prefix(dir), client.From(start), client.To(end), client.KeysOnly()) {
			if errors.Is(err, client.ErrDenied) {
				break // the user may write these keys, but not read them
			}
			if err != nil {
				return err
			}
			if internalkeys.Match(kv.Key) {
				return &internalKeysError{kv.Key}
			}
		}
	}
	return nil
}
