package server

import (
	"reflect"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/store/vfs"
)

// TestShardConfig: every setting of package shard is either copied from the node's config, or named here.
func TestShardConfig(t *testing.T) {
	notCopied := map[string]string{
		"Listener":          "opened by the server",
		"HandleQueryLeader": "a method of the node",
		"EndUnauthorized":   "ends the streams of the server",
		"AutoShards":        "on if Shards is zero",
		"Certificates":      "opened by the server",
		"InitialUsers":      "read from a file by the server",
		"BootstrapVeto":     "depends on the ports that the server has opened",
		"CheckStoredAccess": "a method of the node",
		"ShrinkLimits":      "taken from the context of Open",
		"FixedSlots":        "taken from the context of Open",
		"Meter":             "shared with the memory budget by the server",
	}

	cfg := Config{FS: vfs.OS}
	setZeroFields(reflect.ValueOf(&cfg).Elem())
	cfg.MaxMemory = 1 << 30
	shared := reflect.ValueOf(cfg.shardConfig())
	for i := range shared.NumField() {
		name := shared.Type().Field(i).Name
		if _, ok := notCopied[name]; !ok && shared.Field(i).IsZero() {
			t.Errorf("shardConfig leaves out %s", name)
		}
	}
}

// setZeroFields sets everything in v that is zero, except for interfaces.
func setZeroFields(v reflect.Value) {
	switch v.Kind() {
	case reflect.String:
		v.SetString("x")
	case reflect.Int, reflect.Int64:
		v.SetInt(1)
	case reflect.Uint64:
		v.SetUint(1)
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
	case reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
	case reflect.Func:
		v.Set(reflect.MakeFunc(v.Type(), nil))
	case reflect.Struct:
		for i := range v.NumField() {
			setZeroFields(v.Field(i))
		}
	}
}

// TestAddressListedUnderOtherName: the error for a mistyped node name shows the peer address and the name that it belongs to.
func TestAddressListedUnderOtherName(t *testing.T) {
	cfg := Config{Name: "n4", DataDir: t.TempDir(), ListenPeer: "127.0.0.1:7401", InitialCluster: map[string]string{"n1": "127.0.0.1:7401"}}
	const want = "this node's address, 127.0.0.1:7401, is listed under the name n1"
	if err := cfg.Validate(); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want one that contains %q", err, want)
	}
}
