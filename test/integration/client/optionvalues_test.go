package client_test

import (
	"errors"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// verdict is what the calls do with an option whose arguments are zero or negative.
type verdict int

const (
	rejected  verdict = iota
	asDefault         // the call behaves as without the option, if it supports the option
	ordinary          // the value is as good as any other
)

// optionConstructors has each stable option with arguments. negative is ignored unless one of them is signed.
var optionConstructors = map[string]struct {
	make           any
	zero, negative verdict
}{
	"IfRevision": {make: client.IfRevision, zero: ordinary},
	"WithFence":  {make: client.WithFence},
	"WithLease":  {make: client.WithLease, zero: asDefault}, // KeyValue.Lease of a permanent key
	"WithTTL":    {make: client.WithTTL},
	"EnsureTTL":  {make: client.EnsureTTL},
	"Min":        {make: client.Min, zero: ordinary, negative: ordinary},
	"Max":        {make: client.Max, zero: ordinary, negative: ordinary},
	"SumInto":    {make: client.SumInto, zero: asDefault},
	"AtRevision": {make: client.AtRevision, zero: asDefault},

	"Prefix":    {make: client.Prefix, zero: ordinary},
	"From":      {make: client.From, zero: asDefault},
	"To":        {make: client.To, zero: asDefault},
	"Limit":     {make: client.Limit, zero: asDefault},
	"Info":      {make: client.Info, zero: asDefault},
	"PageToken": {make: client.PageToken, zero: asDefault},

	"Key":                   {make: client.Key},
	"FromRevision":          {make: client.FromRevision, zero: asDefault},
	"UntilRevision":         {make: client.UntilRevision, zero: ordinary},
	"Progress":              {make: client.Progress, zero: asDefault},
	"Buffer":                {make: client.Buffer, zero: asDefault},
	"WithProgressRequester": {make: client.WithProgressRequester, zero: asDefault},

	"ForLock":   {make: client.ForLock},
	"HoldSince": {make: client.HoldSince, zero: asDefault},
	"HoldFor":   {make: client.HoldFor},
	"HoldAs":    {make: client.HoldAs},

	"TTL":       {make: concurrency.TTL},
	"Owner":     {make: concurrency.Owner, zero: ordinary},
	"Value":     {make: concurrency.Value, zero: asDefault},
	"Reentrant": {make: concurrency.Reentrant, zero: ordinary}, // the owner of the session
	"Delay":     {make: concurrency.Delay, zero: asDefault},

	"Visibility":  {make: concurrency.Visibility},
	"Worker":      {make: concurrency.Worker, zero: ordinary},
	"MaxAttempts": {make: concurrency.MaxAttempts, zero: asDefault},
	"MaxInFlight": {make: concurrency.MaxInFlight, zero: asDefault},
	"Backoff":     {make: concurrency.Backoff, zero: ordinary},
	"CancelUpTo":  {make: concurrency.CancelUpTo},
	"NamePrefix":  {make: concurrency.NamePrefix, zero: ordinary},
	"Concurrency": {make: concurrency.Concurrency},
	"Timeout":     {make: concurrency.Timeout, zero: asDefault},
	"Grace":       {make: concurrency.Grace, zero: ordinary},
	"OnError":     {make: concurrency.OnError, zero: asDefault},
	"Priority":    {make: concurrency.Priority, zero: ordinary},
	"PushDelay":   {make: concurrency.PushDelay, zero: asDefault},
	"PushAt":      {make: concurrency.PushAt, zero: ordinary},
}

// construct calls an option's constructor with zero values, but with n for signed integers. hasSigned reports whether there is one.
func construct(constructor any, n int64) (option any, hasSigned bool) {
	fn := reflect.ValueOf(constructor)
	var args []reflect.Value
	for param := range fn.Type().Ins() {
		arg := reflect.New(param).Elem()
		if arg.CanInt() {
			arg.SetInt(n)
			hasSigned = true
		}
		args = append(args, arg)
	}
	return fn.Call(args)[0].Interface(), hasSigned
}

// TestEmptyOptionValues: an option with zero or negative arguments is rejected by every call, unless the table says what it means.
func TestEmptyOptionValues(t *testing.T) {
	for name, fn := range exportedFuncs() {
		_, isOption := options[name]
		_, isListed := optionConstructors[name]
		if isOption && len(fn.Type.Params.List) > 0 && !isListed && !strings.Contains(fn.Doc.Text(), "Experimental:") {
			t.Errorf("add %s to optionConstructors", name)
		}
	}

	runInCluster(t, sim.Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		scenes := newOptionScenes(t, c)
		for _, callName := range slices.Sorted(maps.Keys(optionCalls)) {
			call := optionCalls[callName]
			without := scenes.outcome(call, nil, nil)
			for name, constructor := range optionConstructors {
				for n, want := range map[int64]verdict{0: constructor.zero, -1e9: constructor.negative} {
					option, hasSigned := construct(constructor.make, n)
					if !call.admits(option) || (n < 0 && !hasSigned) || harmlessOptions[callName+", "+name] != "" {
						continue
					}

					got := outcomeOrRejection(scenes, call, option)
					isRejected := strings.Contains(got, "invalid")
					if want == rejected && !isRejected {
						t.Errorf("%s, %s(%d): got %q, want ErrInvalid", callName, name, n, got)
					}
					if want == asDefault && !isRejected && got != without {
						t.Errorf("%s, %s(%d): got %q, want the default %q", callName, name, n, got, without)
					}
				}
			}
		}
	})
}

// outcomeOrRejection is optionScenes.outcome for an option that may fail a step which the call expects to succeed.
func outcomeOrRejection(scenes *optionScenes, call optionCall, option any) (text string) {
	defer func() {
		cause := recover()
		if err, ok := cause.(error); ok && errors.Is(err, client.ErrInvalid) {
			text = kindOf(err)
		} else if cause != nil {
			panic(cause)
		}
	}()
	return scenes.outcome(call, nil, fixed(option).value)
}

// TestEmptyGuards: a condition or a fence that the caller has left empty fails its write, instead of making it unconditional.
func TestEmptyGuards(t *testing.T) {
	runWithOneClient(t, func(t *testing.T, _ *sim.Cluster, cl *client.Client) {
		ctx := t.Context()
		put := []client.Op{client.OpPut("k", nil)}
		for name, err := range map[string]error{
			"Compare":  errorOf(cl.Txn(ctx, client.Txn{If: []client.Compare{{}}, Then: put})),
			"Relation": errorOf(cl.Txn(ctx, client.Txn{If: []client.Compare{client.IfVersion("k", client.Greater+1, 0)}, Then: put})),
			"Fence":    errorOf(cl.Txn(ctx, client.Txn{Fences: []client.Fence{{}}, Then: put})),
			"Op":       errorOf(cl.Txn(ctx, client.Txn{Then: append(put, client.Op{})})),
		} {
			if err == nil || kindOf(err) != client.ErrInvalid.Error() {
				t.Errorf("an empty or unknown %s: got %v, want ErrInvalid", name, err)
			}
		}
	})
}
