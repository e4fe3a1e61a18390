package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
)

// backupFlags are the flags of all backup commands.
type backupFlags struct {
	env     map[string]string
	keyFile string
	cluster string
}

// keyFileEnv is the environment variable for --key-file.
const keyFileEnv = "KVCTL_KEY_FILE"

// backupJSON is a backup in JSON output.
type backupJSON struct {
	Cluster     string `json:"cluster"`
	Revision    uint64 `json:"revision"`
	Time        string `json:"time"`
	Keys        uint64 `json:"keys"`
	Leased      uint64 `json:"leased"`
	Bytes       uint64 `json:"bytes"`
	StoredBytes int64  `json:"stored"`
	// RestorableTo is the latest time to which the backup can be restored with the changes stored after it.
	RestorableTo string `json:"restorable_to,omitempty"`
}

var backupHeaders = []string{"TIME", "KEYS", "BYTES", "STORED", "RESTORABLE TO", "CLUSTER", "REVISION"}

func newBackupJSON(m *archive.Manifest) backupJSON {
	return backupJSON{
		Cluster:      m.Cluster,
		Revision:     m.Revision,
		Time:         m.Time.Format(cli.TimeFormat),
		Keys:         m.KeyCount,
		Leased:       m.LeasedKeys,
		Bytes:        m.Bytes,
		StoredBytes:  m.StoredBytes,
		RestorableTo: m.Time.Format(cli.TimeFormat),
	}
}

func (b *backupJSON) cells() []any {
	return []any{b.Time, b.Keys, cli.BytesText(b.Bytes), cli.BytesText(uint64(b.StoredBytes)), b.RestorableTo, b.Cluster, b.Revision}
}

var errNoBackup = errors.New("no backup")

func newBackup(a *cli.App) *cobra.Command {
	f := &backupFlags{env: a.Env}
	cmd := &cobra.Command{
		Use:   "backup",
		Short: "Back up and restore the cluster",
		Long: "Back up a consistent snapshot of the cluster to a directory or an S3-compatible bucket, and restore from it. Backup\n" +
			"files are compressed JSON Lines, so you can inspect them with zstdcat and jq. Keys keep their TTLs. Sessions,\n" +
			"their keys and locks are not restored.\n\n" +
			"For s3://BUCKET/PREFIX, credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, the AWS profile, or the role\n" +
			"of the pod or host. To use a provider other than AWS, set AWS_ENDPOINT_URL. AWS_REGION sets the region, and\n" +
			"AWS_CA_BUNDLE the CA bundle. See docs/operations/backup.md for details.",
	}

	cmd.PersistentFlags().StringVar(&f.keyFile, "key-file", "",
		"`file` containing the backup encryption key; generate one with 'openssl rand -hex 32' (env "+keyFileEnv+")")
	cli.AddCommands(cmd, newBackupCreate(a, f), newBackupList(a, f), newBackupVerify(a, f),
		newBackupRestore(a, f), newBackupFollow(a, f), newBackupPrune(a, f), newBackupDrill(a, f),
		newBackupForget(a), newDrillDir(a))
	return cmd
}

// openArchive returns the archive at a location: a directory, or the URL of a bucket.
func (f *backupFlags) openArchive(location string) (*archive.Archive, error) {
	// Metrics and alerts name a directory HOST:/DIR, which users may copy from there.
	host, dir, hasHost := strings.Cut(location, ":/")
	isURL := strings.HasPrefix(dir, "/")
	isLocalPath := strings.ContainsAny(host, `/\`) || filepath.VolumeName(location) != ""
	if hasHost && !isURL && !isLocalPath {
		return nil, cli.Usagef("%s is a directory on host %s: run this command on that host with /%s", location, host, dir)
	}

	var store archive.Store = archive.FolderStore(location)
	if strings.Contains(location, "://") {
		var err error
		store, err = s3.Open(location)
		if err != nil {
			return nil, &cli.UsageError{Err: err}
		}
	}

	keyFile := f.keyFile
	if file, set := f.env[keyFileEnv]; set && keyFile == "" {
		if file == "" { // an empty --key-file is an error, too: see rejectEmpty
			return nil, cli.Usagef("%s is empty: set a value or unset it", keyFileEnv)
		}
		keyFile = file
	}

	if keyFile != "" {
		secret, err := os.ReadFile(keyFile) //nolint:gosec // the user names it
		if err != nil {
			return nil, err
		}
		store, err = archive.NewEncryptedStore(store, []byte(strings.TrimSpace(string(secret))))
		if err != nil {
			return nil, &cli.UsageError{Err: fmt.Errorf("%s: %w", keyFile, err)}
		}
	}
	return archive.New(store), nil
}

// listBackups returns the backups at a location, filtered by --cluster if set. They are grouped by cluster, oldest first,
// and the cluster with the newest backup comes last.
func (f *backupFlags) listBackups(ctx context.Context, location string) (*archive.Archive, []*archive.Manifest, error) {
	source, err := f.openArchive(location)
	if err != nil {
		return nil, nil, err
	}
	if _, err := os.Stat(location); err != nil && !strings.Contains(location, "://") {
		if errors.Is(err, fs.ErrNotExist) {
			err = fmt.Errorf("%w in %s: no such directory", errNoBackup, location)
		}
		return nil, nil, err
	}

	clusters := []string{f.cluster}
	if f.cluster == "" {
		clusters, err = source.Clusters(ctx)
		if err != nil {
			return nil, nil, err
		}
	}

	var histories [][]*archive.Manifest
	var listErr error
	for _, cluster := range clusters {
		history, err := source.BaseBackups(ctx, cluster)
		if errors.Is(err, archive.ErrStoreUnavailable) {
			return nil, nil, err
		}
		listErr = errors.Join(listErr, err)
		if len(history) > 0 {
			histories = append(histories, history)
		}
	}

	slices.SortFunc(histories, func(a, b []*archive.Manifest) int {
		return cmp.Compare(a[len(a)-1].Revision, b[len(b)-1].Revision)
	})
	backups := slices.Concat(histories...)
	if len(backups) == 0 && listErr == nil {
		listErr = fmt.Errorf("%w in %s", errNoBackup, location)
	}
	return source, backups, listErr
}

func newBackupCreate(a *cli.App, f *backupFlags) *cobra.Command {
	var noCheck bool
	cmd := &cobra.Command{
		Use:   "create DIR",
		Short: "Back up a consistent snapshot to a directory or bucket",
		Long: "Take a consistent snapshot of all keys while the cluster stays online, then verify it against the replicas. To\n" +
			"resume an interrupted backup, rerun the command; it also picks up any changes made in the meantime. Requires the\n" +
			"backup permission.",
		Example: "  kvctl backup create /backups/kvd\n  kvctl backup create s3://backups/kvd --key-file /etc/kvd/backup.key",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			dest, err := f.openArchive(args[0])
			if err != nil {
				return err
			}

			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				began := time.Now()
				release := holdHistory(ctx, c, 0 /* since */) // otherwise, a compaction could make the count fail
				defer release()
				count, err := c.Count(ctx, client.IncludeReserved()) // also fails fast if the cluster cannot be read
				if err != nil {
					return err
				}

				bar := cli.NewProgressBar(a.Stderr, "backing up")
				manifest, err := dest.Create(ctx, archive.NewClusterSource(c), archive.CreateOptions{
					Program:          "kvctl " + a.Version(),
					SkipReplicaCheck: noCheck,
					Report:           a.PrintNotice,
					Progress: func(keys uint64, stored int64) {
						fraction := float64(keys) / max(float64(count.Count), 1)
						bar.Show(fraction, backupProgressText(keys, stored))
					},
				})
				bar.Clear()
				if err != nil {
					return err
				}

				// A resumed backup also includes the changes since the first attempt.
				segments, err := dest.Segments(ctx, manifest.Cluster)
				if err != nil {
					return err
				}
				_, until := archive.ContiguousSegments(segments, manifest.Revision)
				reportArchive(ctx, a, c, client.ArchiveReport{Archive: archive.GlobalName(args[0]), Revision: until})

				row := newBackupJSON(manifest)
				row.RestorableTo = client.TimeOf(until).UTC().Format(cli.TimeFormat)
				verification := "; verified against the cluster"
				if noCheck {
					verification = "; verification skipped"
				}
				summary := fmt.Sprintf("created backup as of %s: %s, %s, %s stored, in %s%s",
					row.RestorableTo, cli.CountText(manifest.KeyCount, "key"),
					cli.BytesText(manifest.Bytes), cli.BytesText(uint64(manifest.StoredBytes)),
					time.Since(began).Round(100*time.Millisecond), verification)
				return a.PrintRow(row, backupHeaders, row.cells(), summary)
			})
		},
	}

	cmd.Flags().BoolVar(&noCheck, "no-check", false, "skip verifying the backup against the replicas")
	return cmd
}

// backupProgressText describes a running backup. It omits the size until the first object is stored: keys are buffered
// until then, and "0 B stored" would look like a failure.
func backupProgressText(keys uint64, stored int64) string {
	if stored == 0 {
		return cli.CountText(keys, "key")
	}
	return fmt.Sprintf("%s  %s stored", cli.CountText(keys, "key"), cli.BytesText(uint64(stored)))
}

func (f *backupFlags) addClusterFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&f.cluster, "cluster", "", "only consider backups of the cluster with this `id`")
	return cmd
}
