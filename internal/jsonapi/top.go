package jsonapi

import (
	"cmp"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// minShownShare is the share of all requests below which a key is not hot, and a key folder is merged into its parent.
const minShownShare = 0.05

// Top summarizes a cluster's current load.
type Top struct {
	CallsPerSecond float64 `json:"calls_per_second"`
	// Nodes is the number of nodes that responded. Problems holds the errors of the others.
	Nodes    int           `json:"nodes"`
	Problems []NodeProblem `json:"problems,omitempty"`
	// Keys, Prefixes and Users are sorted by request rate, highest first. The load of a key also counts toward its prefix.
	Keys     []HotKey    `json:"keys"`
	Prefixes []LoadEntry `json:"prefixes"`
	Users    []LoadEntry `json:"users"`
	UnderWay []UnderWay  `json:"under_way"` // oldest first
	// AllShards lists the prefixes whose requests fan out to all shards, busiest first.
	AllShards []AllShardLoad `json:"all_shards,omitempty"`
}

// AllShardLoad is the load of a prefix without a tag: see client.AllShardLoad.
type AllShardLoad struct {
	Prefix            string  `json:"prefix"`
	Others            bool    `json:"others,omitempty"`
	RequestsPerSecond float64 `json:"requests_per_second"`
	Watches           uint64  `json:"watches"`
}

// sumAllShardLoads aggregates the nodes' fan-out loads by prefix.
func sumAllShardLoads(nodes []client.NodeTop) (sums []AllShardLoad) {
	for _, n := range nodes {
		for _, l := range n.AllShards {
			i := slices.IndexFunc(sums, func(sum AllShardLoad) bool { return sum.Prefix == l.Prefix && sum.Others == l.Others })
			if i < 0 {
				i = len(sums)
				sums = append(sums, AllShardLoad{Prefix: l.Prefix, Others: l.Others})
			}
			sums[i].RequestsPerSecond = roundTo(sums[i].RequestsPerSecond+l.RequestsPerSecond, 10)
			sums[i].Watches += l.Watches
		}
	}

	slices.SortFunc(sums, func(a, b AllShardLoad) int {
		return cmp.Or(
			cmp.Compare(b.RequestsPerSecond, a.RequestsPerSecond),
			cmp.Compare(b.Watches, a.Watches),
			cmp.Compare(a.Prefix, b.Prefix),
		)
	})
	return sums
}

// NodeProblem is the reason why a node did not respond.
type NodeProblem struct {
	Node    string `json:"node"`
	Problem string `json:"problem"`
}

// LoadEntry is the load of a user or a key prefix. For a prefix, User is its most active user.
type LoadEntry struct {
	Prefix         string  `json:"prefix,omitempty"`
	User           string  `json:"user"`
	CallsPerSecond float64 `json:"calls_per_second"`
	BytesPerSecond float64 `json:"bytes_per_second"`
	Share          float64 `json:"share"` // fraction of all requests, from 0 to 1
}

// HotKey is the load of a key that has at least minShownShare of all requests. User is its most active user.
type HotKey struct {
	// RawKey is in Key, or in KeyBase64 if it is not UTF-8.
	RawKey         string  `json:"-"`
	Key            *string `json:"key,omitempty"`
	KeyBase64      string  `json:"key_base64,omitempty"`
	User           string  `json:"user"`
	CallsPerSecond float64 `json:"calls_per_second"`
	BytesPerSecond float64 `json:"bytes_per_second"`
	Share          float64 `json:"share"`
}

// rangeOps are the operations whose samples can have the start of a range instead of a key.
var rangeOps = []string{"range", "deleterange", "confirm"}

// hotKeys returns the keys with a large share of totalCalls, and removes the others from keys.
func hotKeys(keys map[string]*load, totalCalls float64) []HotKey {
	maps.DeleteFunc(keys, func(_ string, l *load) bool { return l.calls < minShownShare*totalCalls })
	hot := []HotKey{}
	for _, e := range sortByCalls(keys, totalCalls) {
		name := NewKeyValue(client.KeyValue{Key: e.Prefix}, false /* withValue */, ValueForm{})
		hot = append(hot, HotKey{
			RawKey:         e.Prefix,
			Key:            name.Key,
			KeyBase64:      name.KeyBase64,
			User:           e.User,
			CallsPerSecond: e.CallsPerSecond,
			BytesPerSecond: e.BytesPerSecond,
			Share:          e.Share,
		})
	}
	return hot
}

// UnderWay is a batch of requests that a node is processing.
type UnderWay struct {
	Milliseconds float64 `json:"ms"`
	Op           string  `json:"op"`
	Key          string  `json:"key"` // the key of the first call
	Calls        int     `json:"calls"`
	User         string  `json:"user"`
	Node         string  `json:"node"`
	Shard        uint32  `json:"shard"`
	Step         string  `json:"at"` // what the calls wait for
	// If Step is "followers": Follower is the node that the calls wait for, and FollowerStep is "disk" or "network".
	Follower     string `json:"follower,omitempty"`
	FollowerStep string `json:"follower_at,omitempty"`
}

// WaitsFor returns what the calls wait for, with the follower if there is one.
func (w UnderWay) WaitsFor() string {
	if w.Follower == "" {
		return w.Step
	}
	return strings.TrimSpace(w.Step + ": " + w.Follower + " " + w.FollowerStep)
}

// load is the estimated load of a key, folder or user, per second.
type load struct {
	calls float64
	bytes float64
	users map[string]float64 // calls by user
}

func (l *load) add(user string, calls, bytes float64) {
	l.calls += calls
	l.bytes += bytes
	if l.users == nil {
		l.users = make(map[string]float64)
	}
	l.users[user] += calls
}

// NewTop adds up the samples of all nodes. Each sample counts toward its user, its key and its key's folder, which is the
// key up to its last slash.
func NewTop(nodes []client.NodeTop) Top {
	out := Top{
		Prefixes:  []LoadEntry{},
		Users:     []LoadEntry{},
		UnderWay:  []UnderWay{},
		AllShards: sumAllShardLoads(nodes),
	}
	keys := map[string]*load{}
	folders := map[string]*load{}
	users := map[string]*load{}

	for _, node := range nodes {
		if node.Err != nil {
			out.Problems = append(out.Problems, NodeProblem{node.Node, node.Err.Error()})
			continue
		}

		out.Nodes++
		seconds := max(node.Window, time.Second).Seconds()
		for _, s := range node.Samples {
			calls := float64(s.Calls) / seconds
			bytes := float64(s.Calls*s.Bytes) / seconds
			out.CallsPerSecond += calls
			user := hostOf(s.User)
			loadOf(folders, parentFolder(s.Key)).add(user, calls, bytes)
			loadOf(users, user).add(user, calls, bytes)
			if s.Key != "" && !slices.Contains(rangeOps, s.Op) {
				loadOf(keys, s.Key).add(user, calls, bytes)
			}
		}

		for _, w := range node.UnderWay {
			out.UnderWay = append(out.UnderWay, UnderWay{
				Milliseconds: float64(w.Age.Microseconds()) / 1000,
				Op:           w.Op,
				Key:          w.Key,
				Calls:        w.Calls,
				User:         w.User,
				Node:         node.Node,
				Shard:        w.Shard,
				Step:         w.At,
				Follower:     w.Follower,
				FollowerStep: w.FollowerAt,
			})
		}
	}

	mergeSmallFolders(folders, minShownShare*out.CallsPerSecond)

	out.Keys = hotKeys(keys, out.CallsPerSecond)
	out.Prefixes = sortByCalls(folders, out.CallsPerSecond)
	out.Users = sortByCalls(users, out.CallsPerSecond)
	for i := range out.Users {
		out.Users[i].Prefix = ""
	}
	out.CallsPerSecond = roundTo(out.CallsPerSecond, 10)
	slices.SortStableFunc(out.UnderWay, func(a, b UnderWay) int { return cmp.Compare(b.Milliseconds, a.Milliseconds) })
	return out
}

// loadOf returns the entry for name, which it adds if necessary.
func loadOf(loads map[string]*load, name string) *load {
	if loads[name] == nil {
		loads[name] = new(load)
	}
	return loads[name]
}

// mergeSmallFolders merges each folder with fewer than minCalls into its parent. It visits the deepest first, so that several
// small folders can add up to a large parent. With a minimum of 5, users/1/ and users/2/ with 3 calls each become users/ with
// 6, while logs/ with 2 calls ends up in the root, "".
func mergeSmallFolders(folders map[string]*load, minCalls float64) {
	deepestFirst := func(a, b string) int { return cmp.Compare(strings.Count(b, "/"), strings.Count(a, "/")) }
	names := slices.SortedFunc(maps.Keys(folders), deepestFirst)
	for len(names) > 0 {
		name := names[0]
		names = names[1:]
		l := folders[name]
		if name == "" || l.calls >= minCalls {
			continue
		}

		delete(folders, name)
		parent := parentFolder(strings.TrimSuffix(name, "/"))
		if folders[parent] == nil {
			pos, _ := slices.BinarySearchFunc(names, parent, deepestFirst)
			names = slices.Insert(names, pos, parent)
		}
		parentLoad := loadOf(folders, parent)
		for user, calls := range l.users {
			parentLoad.add(user, calls, l.bytes*calls/l.calls)
		}
	}
}

// hostOf strips the port from a user that is identified only by address, because a client uses a different port for each
// node. Other users are returned unchanged.
func hostOf(user string) string {
	if addr, err := netip.ParseAddrPort(user); err == nil {
		return addr.Addr().String()
	}
	return user
}

// roundTo rounds n to multiples of 1/parts.
func roundTo(n, parts float64) float64 { return math.Round(n*parts) / parts }

// parentFolder returns the folder that contains a key or folder: everything up to the last '/'. It is empty at the top.
func parentFolder(key string) string { return key[:strings.LastIndexByte(key, '/')+1] }

// sortByCalls converts loads to entries, sorted by descending request rate.
func sortByCalls(loads map[string]*load, totalCalls float64) []LoadEntry {
	out := make([]LoadEntry, 0, len(loads))
	for name, l := range loads {
		users := slices.Sorted(maps.Keys(l.users)) // sorted to break ties deterministically
		user := slices.MaxFunc(users, func(a, b string) int { return cmp.Compare(l.users[a], l.users[b]) })
		out = append(out, LoadEntry{
			Prefix:         name,
			User:           user,
			CallsPerSecond: roundTo(l.calls, 10),
			BytesPerSecond: roundTo(l.bytes, 1),
			Share:          roundTo(l.calls/totalCalls, 1000),
		})
	}

	slices.SortFunc(out, func(a, b LoadEntry) int {
		return cmp.Or(cmp.Compare(b.CallsPerSecond, a.CallsPerSecond), cmp.Compare(a.Prefix, b.Prefix))
	})
	return out
}
