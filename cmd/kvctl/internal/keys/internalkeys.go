package keys

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// internalKeys matches the keys in which kvd stores its own data, next to those of users: queues, one-time jobs, double
// barriers, the position of a mirror, and the keys of clients of Consul, etcd and ZooKeeper. The manual lists them
// under "Limits".
var internalKeys = regexp.MustCompile(`^(?:(?:queue|once|barrier)/[^{]*\{|kvd/mirror$|\{(?:consul|etcd|zookeeper)/)`)

// internalFolders are the folders with internal keys. Those that do not begin with '{' may also have keys of users.
var internalFolders = []string{"queue/", "once/", "barrier/", "kvd/", "{consul/", "{etcd/", "{zookeeper/"}

// internalFlag is the name of the flag that includes internal keys in a command.
const internalFlag = "internal"

// internalKeysError refuses a delete whose range includes internal keys.
type internalKeysError struct{ key string }

func (e *internalKeysError) Error() string {
	return fmt.Sprintf("the range includes internal kvd keys, such as %q", e.key)
}

// refuseInternalKeys returns an error if there are internal keys at or after start and before end. If start is itself the
// beginning of an internal key, the user means them, and there is no error.
func refuseInternalKeys(ctx context.Context, c *client.Client, start, end string) error {
	if internalKeys.MatchString(start) {
		return nil
	}
	for _, folder := range internalFolders {
		for kv, err := range c.Range(ctx, client.Prefix(folder), client.From(start), client.To(end), client.KeysOnly()) {
			if errors.Is(err, client.ErrDenied) {
				break // the user may write these keys, but not read them
			}
			if err != nil {
				return err
			}
			if internalKeys.MatchString(kv.Key) {
				return &internalKeysError{kv.Key}
			}
		}
	}
	return nil
}

// isInternal reports whether an entry of a folder is an internal key, or a folder that has only internal keys. It checks
// only the first and last key of a folder. Internal keys contain a '{', which sorts after most other characters, so keys of
// users would most likely come first.
func isInternal(ctx context.Context, c *client.Client, e client.Entry) (bool, error) {
	if !slices.Contains(internalFolders, e.Name) {
		return internalKeys.MatchString(e.Name), nil
	}
	for _, order := range [][]client.RangeOption{nil, {client.Reverse()}} {
		for kv, err := range c.Range(ctx, append(order, client.Prefix(e.Name), client.Limit(1), client.KeysOnly())...) {
			if err != nil || !internalKeys.MatchString(kv.Key) {
				return false, err
			}
		}
	}
	return true, nil
}
