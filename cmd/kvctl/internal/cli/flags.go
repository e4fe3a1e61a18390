package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/bytesize"
	"github.com/kvd-io/kvd/internal/duration"
)

// mayBeEmpty lists the flags for which an empty value means unset. Scripts rely on this for the flags of the first
// release. An empty --context disables contexts.
var mayBeEmpty = []string{"context", "endpoints", "prefix", "start", "end", "token"}

// rejectEmpty returns an error if a flag has an empty value, most likely from an unset shell variable. Without this check,
// kvctl could restore to another time than intended, or write an unencrypted backup.
func rejectEmpty(flags *pflag.FlagSet) (err error) {
	emptyByType := map[string]string{"string": "", "stringSlice": "[]"} // other types reject empty values themselves
	flags.Visit(func(f *pflag.Flag) {
		emptyValue, ok := emptyByType[f.Value.Type()]
		isEmpty := ok && f.Value.String() == emptyValue
		if isEmpty && !slices.Contains(mayBeEmpty, f.Name) {
			err = Usagef("--%s is empty: specify a value or omit the flag", f.Name)
		}
	})
	return err
}

// RejectEmptyPrefix rejects an empty --prefix, which would select all keys.
func RejectEmptyPrefix(cmd *cobra.Command) error {
	if f := cmd.Flags().Lookup("prefix"); f.Changed && f.Value.String() == "" {
		return Usagef("--prefix is empty: specify a value or omit the flag")
	}
	return nil
}

// ReadFlags are the flags that select the version to read.
type ReadFlags struct {
	Stale    bool
	Revision uint64
	AsOf     PointFlag
}

// AddFlags adds the flags to cmd.
func (f *ReadFlags) AddFlags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&f.Stale, "stale", false, "allow a stale read from any replica, and report the maximum staleness")
	cmd.Flags().Uint64Var(&f.Revision, "revision", 0, "read at revision `R`")
	cmd.Flags().Var(&f.AsOf, "as-of", "read historical data at this `TIME`: "+PointFormats)
}

// Check rejects flags that contradict each other.
func (f *ReadFlags) Check(cmd *cobra.Command) error {
	if cmd.Flags().Changed("revision") && f.Revision == 0 {
		return Usagef("invalid --revision 0: revisions start at 1")
	}

	historical := f.AsOf.IsSet() || f.Revision != 0
	if f.Stale && historical {
		return Usagef("--stale cannot be used with --revision or --as-of: historical reads are never stale")
	}
	if f.AsOf.IsSet() && f.Revision != 0 {
		return Usagef("--as-of and --revision are mutually exclusive")
	}
	return nil
}

// Options returns the flags as options for a read.
func (f *ReadFlags) Options() []client.ReadOption {
	var opts []client.ReadOption
	if f.Stale {
		opts = append(opts, client.Stale())
	}
	if revision := f.ReadRevision(); revision != 0 {
		opts = append(opts, client.AtRevision(revision))
	}
	return opts
}

// ReadRevision returns the revision to read at, or 0 for the latest.
func (f *ReadFlags) ReadRevision() uint64 { return cmp.Or(f.Revision, f.AsOf.First) }

// WithStaleness annotates a stale read's error with the maximum age of the data.
func (f *ReadFlags) WithStaleness(err error, age time.Duration) error {
	if !f.Stale {
		return err
	}
	return fmt.Errorf("%w (stale read, at most %d ms old)", err, age.Milliseconds())
}

// ParseFencingToken parses a fencing token.
func ParseFencingToken(text string) (uint64, error) {
	token, err := strconv.ParseUint(text, 10, 64)
	if err != nil || token == 0 {
		return 0, Usagef("invalid fencing token %q: expected the number printed by 'kvctl lock'", text)
	}
	return token, nil
}

// SizeFlag is a number of bytes, such as 4096 or 4KiB.
type SizeFlag int

// Type implements pflag.Value.
func (s *SizeFlag) Type() string { return "int" }

// String implements pflag.Value.
func (s *SizeFlag) String() string { return strconv.Itoa(int(*s)) }

// Set implements pflag.Value.
func (s *SizeFlag) Set(text string) error {
	n, err := strconv.ParseInt(text, 0 /* base */, 0 /* bitSize */)
	if err != nil {
		n, err = bytesize.Parse(text)
	}
	*s = SizeFlag(n)
	return err
}

// DurationFlag is a duration in the syntax of duration.Parse.
type DurationFlag time.Duration

// DurationVar adds a DurationFlag.
func DurationVar(flags *pflag.FlagSet, to *time.Duration, name string, value time.Duration, usage string) {
	*to = value
	flags.Var((*DurationFlag)(to), name, usage)
}

// Type implements pflag.Value.
func (d *DurationFlag) Type() string { return "duration" }

// String implements pflag.Value.
func (d *DurationFlag) String() string {
	if *d == 0 {
		return "" // so that the help shows no default
	}
	return time.Duration(*d).String()
}

// Set implements pflag.Value.
func (d *DurationFlag) Set(text string) error {
	v, err := duration.Parse(text)
	*d = DurationFlag(v)
	return err
}

// CheckTTL returns a usage error if a lease cannot have this TTL.
func CheckTTL(ttl time.Duration) error {
	if ttl < client.MinLeaseTTL || ttl > client.MaxLeaseTTL {
		return Usagef("invalid TTL %v: must be between %v and %v", ttl, client.MinLeaseTTL, client.MaxLeaseTTL)
	}
	return nil
}
