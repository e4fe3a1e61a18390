package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

const (
	etcdAPI      = "etcd"
	consulAPI    = "consul"
	zooKeeperAPI = "zookeeper"
	// maxListedKeyspaces limits how many keyspaces ls reports per API, because each one costs a read.
	maxListedKeyspaces = 20
)

var defaultKeyspaces = map[string]string{etcdAPI: kvdpb.DefaultSpace, consulAPI: "dc1", zooKeeperAPI: "default"}

var errNoKeyspace = errors.New("no such keyspace")

// keyspace is the value of --keyspace. It translates between stored keys and what the clients of another API see. The zero
// value translates nothing.
//
// The gateways that serve those APIs store their data as kvd keys, behind a tag in braces and a letter for the record type:
//
//	--keyspace   clients see   stored key
//	etcd         app/x         {etcd/default/1}kapp/x, with the tag from the cluster map
//	consul       app/x         {consul/dc1}kapp/x
//	zookeeper    /app/x        {zookeeper/default}n/app/x
//
// The Consul and ZooKeeper gateways keep metadata under the same prefix, in keys that contain a NUL byte. These are hidden.
type keyspace struct {
	api    string
	name   string
	prefix string // the prefix of the stored keys; set by withClient
}

func (k *keyspace) addFlag(cmd *cobra.Command) {
	cmd.Flags().Var(k, "keyspace", "read the keys of `API[/NAME]`: etcd[/KEYSPACE], consul[/DATACENTER] or zookeeper[/TREE]")
}

// Type implements pflag.Value.
func (k *keyspace) Type() string { return "keyspace" }

// String implements pflag.Value.
func (k *keyspace) String() string { return strings.TrimSuffix(k.api+"/"+k.name, "/") }

// Set implements pflag.Value.
func (k *keyspace) Set(text string) error {
	api, name, _ := strings.Cut(text, "/")
	if defaultKeyspaces[api] == "" || strings.ContainsAny(name, "/{}") {
		return errors.New("expected etcd, consul or zookeeper, optionally followed by /NAME")
	}
	*k = keyspace{api: api, name: cmp.Or(name, defaultKeyspaces[api])}
	return nil
}

// withClient is like App.WithClient, but resolves the keyspace's prefix before calling do.
func (k *keyspace) withClient(a *cli.App, cmd *cobra.Command, timeout time.Duration, do func(context.Context, *client.Client) error) error {
	return a.WithClient(cmd, timeout, func(ctx context.Context, c *client.Client) (err error) {
		k.prefix, err = k.findPrefix(ctx, c)
		if err != nil {
			return err
		}
		return do(ctx, c)
	})
}

func (k *keyspace) findPrefix(ctx context.Context, c *client.Client) (string, error) {
	switch k.api {
	case "":
		return "", nil
	case consulAPI:
		return kvdpb.ConsulKeyPrefix + k.name + "}k", nil
	case zooKeeperAPI:
		return kvdpb.ZooKeeperKeyPrefix + k.name + "}n", nil
	}

	clusterMap, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return "", err
	}
	for _, space := range clusterMap.Spaces {
		if space.Name == k.name {
			return space.Tag + kvdpb.SpaceKeyPrefix, nil
		}
	}
	return "", fmt.Errorf("%w: %s", errNoKeyspace, k)
}

// completeKeys is like App.CompleteKeys, but is restricted to the keyspace.
func (k *keyspace) completeKeys(a *cli.App) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, start string) ([]cobra.Completion, cobra.ShellCompDirective) {
		return a.CompleteKeysBelow(cmd, args, start, k.findPrefix)
	}
}

// storedKey returns the key under which a name is stored. The leading slash of a znode is optional.
func (k *keyspace) storedKey(name string) string {
	if k.api == zooKeeperAPI && !strings.HasPrefix(name, "/") {
		return k.prefix + "/" + name
	}
	return k.prefix + name
}

// hasMetadata reports whether the gateway interleaves its own metadata records with the user's keys.
func (k *keyspace) hasMetadata() bool { return k.api == consulAPI || k.api == zooKeeperAPI }

func (k *keyspace) isMetadata(key string) bool {
	return k.hasMetadata() && strings.Contains(key, "\x00")
}

// plain returns a stored key and its value as the API's clients see them.
func (k *keyspace) plain(kv client.KeyValue) client.KeyValue {
	kv.Key = strings.TrimPrefix(kv.Key, k.prefix)
	if k.api == zooKeeperAPI {
		kv.Value = internalkeys.ZnodeData(kv.Value)
	}
	return kv
}

func (k *keyspace) plainEvents(stored []*client.Event) (events []*client.Event) {
	for _, e := range stored {
		if k.isMetadata(e.KV.Key) {
			continue
		}
		event := &client.Event{KV: k.plain(e.KV), Deleted: e.Deleted, Expired: e.Expired}
		if e.Prev != nil {
			event.Prev = new(k.plain(*e.Prev))
		}
		events = append(events, event)
	}
	return events
}

// printKeyspaces names the keyspaces in a hidden directory, such as "{etcd/", so that their data does not look lost.
func printKeyspaces(ctx context.Context, a *cli.App, keys *client.Readable, directory string) error {
	api := strings.Trim(directory, "{/")
	from := directory
	if defaultKeyspaces[api] == "" {
		return nil
	}

	for range maxListedKeyspaces {
		key, err := keys.FirstKey(ctx, client.Prefix(directory), client.From(from))
		if err != nil || key == "" {
			return err
		}

		// Skip the remaining keys with this tag.
		tag, _, _ := strings.Cut(key, "}")
		from = string(slot.EndOfPrefix([]byte(tag + "}")))

		// Tags with more than three parts hold the leases of an etcd keyspace.
		if parts := strings.Split(tag, "/"); parts[1] != "" && len(parts) <= 3 {
			fmt.Fprintf(a.Stderr, "kvctl: more keys are in --keyspace %s\n", cli.KeyField(api+"/"+parts[1]))
		}
	}
	return nil
}
