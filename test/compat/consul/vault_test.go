package consul

import (
	"context"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/vault/sdk/physical"
)

// vault stores Vault's data by the Consul API, with the same calls as Vault: keys, lists with a separator, transactions
// and locks.
type vault struct {
	consul *api.Client
	folder string
}

func (v *vault) Put(_ context.Context, e *physical.Entry) error {
	_, err := v.consul.KV().Put(&api.KVPair{Key: v.folder + e.Key, Value: e.Value}, nil)
	return err
}

func (v *vault) Get(_ context.Context, key string) (*physical.Entry, error) {
	kv, _, err := v.consul.KV().Get(v.folder+key, nil)
	if kv == nil || err != nil {
		return nil, err
	}
	return &physical.Entry{Key: key, Value: kv.Value}, nil
}

func (v *vault) Delete(_ context.Context, key string) error {
	_, err := v.consul.KV().Delete(v.folder+key, nil)
	return err
}

func (v *vault) List(_ context.Context, prefix string) ([]string, error) {
	keys, _, err := v.consul.KV().Keys(v.folder+prefix, "/", nil)
	for i := range keys {
		keys[i] = strings.TrimPrefix(keys[i], v.folder+prefix)
	}
	return keys, err
}

func (v *vault) Transaction(_ context.Context, entries []*physical.TxnEntry) error {
	var ops api.KVTxnOps
	for _, e := range entries {
		op := &api.KVTxnOp{Verb: api.KVDelete, Key: v.folder + e.Entry.Key}
		if e.Operation == physical.PutOperation {
			op.Verb, op.Value = api.KVSet, e.Entry.Value
		}
		ops = append(ops, op)
	}
	_, _, _, err := v.consul.KV().Txn(ops, nil)
	return err
}

func (v *vault) HAEnabled() bool { return true }

func (v *vault) LockWith(key, value string) (physical.Lock, error) {
	l, err := v.consul.LockOpts(&api.LockOptions{Key: v.folder + key, Value: []byte(value), MonitorRetries: 5})
	return &vaultLock{l, v, v.folder + key}, err
}

type vaultLock struct {
	lock  *api.Lock
	vault *vault
	key   string
}

func (l *vaultLock) Lock(stop <-chan struct{}) (<-chan struct{}, error) { return l.lock.Lock(stop) }
func (l *vaultLock) Unlock() error                                      { return l.lock.Unlock() }

func (l *vaultLock) Value() (held bool, value string, err error) {
	kv, _, err := l.vault.consul.KV().Get(l.key, nil)
	if kv == nil || err != nil {
		return false, "", err
	}
	return kv.Session != "", string(kv.Value), nil
}

// TestVault runs Vault's own tests for storage.
func TestVault(t *testing.T) {
	c := dial(t, start(t, 1).Node(0).ConsulAddr)
	for name, exercise := range map[string]func(testing.TB, *vault){
		"entries":           func(t testing.TB, v *vault) { physical.ExerciseBackend(t, v) },
		"lists":             func(t testing.TB, v *vault) { physical.ExerciseBackend_ListPrefix(t, v) },
		"transactions":      func(t testing.TB, v *vault) { physical.ExerciseTransactionalBackend(t, v) },
		"high availability": func(t testing.TB, v *vault) { physical.ExerciseHABackend(t.(*testing.T), v, v) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			exercise(t, &vault{c, name + "/"})
		})
	}
}
