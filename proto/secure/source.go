package secure

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/loglimit"
	"github.com/kvd-io/kvd/internal/shell"
)

const (
	// reloadInterval is how often a Source checks for new certificates. It compares the contents of files, because file
	// notifications miss changes of mounted Kubernetes secrets.
	reloadInterval = 10 * time.Second
	// expiryWarning is how long before its end a certificate causes a warning. For short-lived ones, it is the last third of
	// their lifetime.
	expiryWarning = 30 * 24 * time.Hour
	// reminderInterval is how often a persistent warning is logged again.
	reminderInterval = 24 * time.Hour
)

// WarningMessage is the log message for the result of Source.Warning, which is its only attribute.
const WarningMessage = "certificates need attention"

// Config describes the certificates of a Source.
type Config struct {
	// Read returns the certificates: see Dir and ca.ClusterKeyIssuer.
	Read func() (Files, error)
	// Node is the name of the node that uses the certificates, which must be in its certificate. Empty: a client, which may
	// have no certificate.
	Node string
	// WallClock returns the time of day; default: time.Now.
	WallClock func() time.Time
	// Logger logs changes and warnings; default: none.
	Logger *slog.Logger
}

// Source has the certificates of a node or client. It reloads them without a restart, for new connections. Existing
// connections fail if the CA of their peer is no longer trusted: see RawConn.
type Source struct {
	cfg     Config
	current atomic.Pointer[credentials]

	mu          sync.Mutex       // guards the fields below, and serializes reloads
	rejectedErr error            // why the latest certificates were rejected; nil: they are in use
	lastWarning string           // last logged warning
	reminders   loglimit.Limiter // limits how often lastWarning is logged

	stop chan struct{}
	done chan struct{}
}

// Open returns a Source, which has to be closed. The certificates must belong together. Expired ones, and those that are not
// valid yet, are accepted with a warning, because the clock may be wrong and corrected soon.
func Open(cfg Config) (*Source, error) {
	if cfg.Read == nil {
		return nil, errors.New("secure: Config.Read is missing")
	}
	if cfg.WallClock == nil {
		cfg.WallClock = time.Now
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	s := &Source{cfg: cfg, stop: make(chan struct{}), done: make(chan struct{})}
	if err := s.Reload(); err != nil {
		return nil, err
	}
	go s.reloadLoop()
	return s, nil
}

// Close stops reloading certificates. Connections remain open.
func (s *Source) Close() {
	close(s.stop)
	<-s.done
}

func (s *Source) reloadLoop() {
	defer close(s.done)
	look := time.NewTicker(reloadInterval)
	defer look.Stop()
	for {
		select {
		case <-s.stop:
			return
		case <-look.C:
			_ = s.Reload() // the error is logged, and returned by Warning
		}
	}
}

// Reload reloads the certificates now. If the new ones are invalid, the old ones remain in use, and the error says why.
func (s *Source) Reload() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.current.Load()
	next, err := s.read(before)
	s.rejectedErr = err
	if err == nil && next != before {
		s.current.Store(next)
		if before != nil {
			if !bytes.Equal(before.files.CA, next.files.CA) {
				caChanges.Add(1)
			}
			s.cfg.Logger.Info("reloaded certificates", "from", next.files.Location)
		}
	}
	if before != nil || err == nil {
		s.logWarning()
	}
	return err
}

// read returns the current certificates, or before if they have not changed.
func (s *Source) read(before *credentials) (*credentials, error) {
	files, err := s.cfg.Read()
	if err != nil {
		return nil, fmt.Errorf("read certificates: %w", err)
	}
	if before != nil && before.files.equal(files) {
		return before, nil
	}
	now := s.cfg.WallClock()
	next, err := parseFiles(files, now)
	if err == nil {
		err = s.checkReplacement(before, next, now)
	}
	if err != nil {
		return nil, fmt.Errorf("certificates in %s: %w", files.Location, err)
	}
	return next, nil
}

// checkReplacement returns an error if next must not replace before, which is nil at first.
func (s *Source) checkReplacement(before, next *credentials, now time.Time) error {
	hadCertificate := before != nil && before.ownCertificate != nil
	switch node := s.cfg.Node; {
	case next.ownCertificate == nil && (node != "" || hadCertificate):
		return errors.New(CertificateFile + " and " + KeyFile + " are missing" + oneDirHint)
	case node != "" && next.owner.Node != node:
		return fmt.Errorf("%s was issued to %v, but this is node %s: create a certificate with `%s HOST`",
			CertificateFile, next.owner, node, shell.Command("kvctl cert create-node", node))
	case before != nil && before.checkExpiry(now) == nil:
		if err := next.checkExpiry(now); err != nil || node == "" {
			return err
		}
		return before.checkMutualTrust(next, now)
	}
	return nil
}

// checkMutualTrust returns an error if nodes with the certificates in s and next would reject each other. After such a
// change, a node would be isolated, because most others still have the old certificates.
func (s *credentials) checkMutualTrust(next *credentials, now time.Time) error {
	_, oldRejected := next.verifyChain(s.chain, now)
	_, newRejected := s.verifyChain(next.chain, now)
	if oldRejected == nil && newRejected == nil {
		return nil
	}
	return errors.New("this node and its peers would reject each other: " +
		cmp.Or(next.files.Hint, "first make all nodes trust both the old and the new CA or cluster key ('kvctl cert create-ca --help', "+
			"'kvctl cert create-key --help'), or restart this node if the others have already switched"))
}

// Warning returns a problem of the certificates that an operator should fix, or nil.
func (s *Source) Warning() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.warning()
}

func (s *Source) warning() error {
	now, current := s.cfg.WallClock(), s.current.Load()
	if s.rejectedErr != nil {
		return fmt.Errorf("rejected the new certificates and kept the old ones: %w", s.rejectedErr)
	}
	for _, cert := range current.pathAt(now) {
		if left := cert.NotAfter.Sub(now); left < min(expiryWarning, cert.NotAfter.Sub(cert.NotBefore)/3) {
			subject, hint := current.describe(cert)
			if err := checkNotExpired(cert, subject, hint, now); err != nil {
				return err
			}
			return fmt.Errorf("%s expires on %s: %s", subject, clockText(cert.NotAfter), hint)
		}
	}
	return nil
}

// logWarning logs the current warning if it is new, or was logged long ago.
func (s *Source) logWarning() {
	err := s.warning()
	if err == nil {
		s.lastWarning = ""
		return
	}
	now := s.cfg.WallClock()
	if text := strings.ReplaceAll(err.Error(), clockText(now), ""); text != s.lastWarning {
		s.lastWarning = text
		s.reminders.Reset()
	}
	if _, ok := s.reminders.Allow(now, reminderInterval); ok {
		s.cfg.Logger.Warn(WarningMessage, "error", err)
	}
}

// Certificate returns this end's certificate, or nil if there is none. The pointer changes when the files have changed.
func (s *Source) Certificate() *tls.Certificate { return s.current.Load().ownCertificate }

// Expires returns the earliest expiry in the chain of this end's certificate, or the zero time if there is none.
func (s *Source) Expires() time.Time {
	if current := s.current.Load(); current.ownCertificate != nil {
		return current.pathAt(s.cfg.WallClock())[0].NotAfter
	}
	return time.Time{}
}
