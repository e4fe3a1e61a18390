package keys

import (
	"errors"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// fenceFlags collects the --fence values. The write fails unless all of these locks are held.
type fenceFlags []client.Fence

func (f *fenceFlags) addFlags(cmd *cobra.Command) {
	cmd.Flags().Var(f, "fence", "write only if the lock is still held with this fencing token, given as `NAME=TOKEN` (repeatable; implied under 'kvctl lock')")
}

// Type implements pflag.Value.
func (f *fenceFlags) Type() string { return "fence" }

// String implements pflag.Value.
func (f *fenceFlags) String() string {
	texts := make([]string, len(*f))
	for i, fence := range *f {
		texts[i] = fence.Lock + "=" + strconv.FormatUint(fence.Token, 10)
	}
	return strings.Join(texts, " ")
}

// Set implements pflag.Value.
func (f *fenceFlags) Set(text string) error {
	sep := strings.LastIndexByte(text, '=') // the lock name may itself contain '='
	if sep < 1 {
		return errors.New("expected NAME=TOKEN")
	}
	token, err := cli.ParseFencingToken(text[sep+1:])
	if err != nil {
		return err
	}
	*f = append(*f, client.Fence{Lock: text[:sep], Token: token})
	return nil
}

// leaseFlag is a lease ID.
type leaseFlag uint64

// Type implements pflag.Value.
func (l *leaseFlag) Type() string { return "lease" }

// String implements pflag.Value.
func (l *leaseFlag) String() string { return jsonapi.LeaseID(uint64(*l)) }

// Set implements pflag.Value.
func (l *leaseFlag) Set(text string) error {
	id, err := jsonapi.ParseLease(text)
	*l = leaseFlag(id)
	return err
}
