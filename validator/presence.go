package main

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/cometbft/cometbft/consensus"
	cstypes "github.com/cometbft/cometbft/consensus/types"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
)

// maxLag is the number of blocks by which a working node may trail. A connection to an unplugged machine stays open for
// minutes, so only the lag shows that loss in time.
const maxLag = 2

// voteTimeout is the number of seconds within which a working validator votes on a waiting transaction.
const voteTimeout = 8

// isPresent reports whether a site's node can be expected to propose and vote at a height. Beyond the neighbors, there is
// only the site's word for that.
func (n *node) isPresent(account common.Address, height int64) bool {
	for id, listed := range n.app.peers.get() {
		if listed.Site != account || listed.Silent {
			continue
		}
		connected := n.comet.Switch().Peers().Get(id)
		if connected == nil {
			return n.neighbors()[id] == nil
		}
		state, ok := connected.Get(types.PeerStateKey).(*consensus.PeerState)
		return ok && state.GetHeight() >= max(1, height-maxLag)
	}
	return account == n.account
}

// voters returns the validators that vote now. An idle chain has no votes, and a block omits those that come after the
// quorum. A missing vote therefore counts only while a block is overdue.
func (n *node) voters(tip *tip, open *cstypes.RoundState) []common.Address {
	n.witness.update(n.comet.BlockStore(), open)
	height, accounts := tip.header.Number.Int64()+1, []common.Address{}
	isOverdue := n.stall.seconds.Load() >= voteTimeout
	for _, site := range tip.sites {
		canVote := site.Account != n.account || n.isSigning() && site.Key == n.signer.publicKey()
		if site.Validates && canVote && n.isPresent(site.Account, height) && (!isOverdue || n.witness.hasVotedAt(site.Key, height)) {
			accounts = append(accounts, site.Account)
		}
	}
	return accounts
}

// isChanging reports whether the validators of the open block are not yet those of the contract.
func isChanging(tip *tip, open *cstypes.RoundState) bool {
	keys := validatorKeys(tip.sites)
	return len(keys) != open.Validators.Size() ||
		slices.ContainsFunc(keys, func(key common.Hash) bool { return !open.Validators.HasAddress([]byte(addressOf(key))) })
}

// stall measures how long transactions that could run have been waiting for a block.
type stall struct {
	at      *tip
	since   time.Time
	seconds atomic.Int64
}

func (s *stall) update(tip *tip, hasRunnable bool, now time.Time) {
	if tip != s.at || !hasRunnable {
		s.at, s.since = tip, now
	}
	s.seconds.Store(int64(now.Sub(s.since).Seconds()))
}

// timeout has the fields of CometBFT's timeoutInfo, which its interface TimeoutTicker uses but does not export.
type timeout = struct {
	Duration time.Duration         `json:"duration"`
	Height   int64                 `json:"height"`
	Round    int32                 `json:"round"`
	Step     cstypes.RoundStepType `json:"step"`
}

type adjustedTicker[T ~timeout] struct {
	consensus.TimeoutTicker
	schedule func(T)
}

func (t adjustedTicker[T]) ScheduleTimeout(info T) { t.schedule(info) }

func adjustTicker[T ~timeout](ticker consensus.TimeoutTicker, schedule func(T), adjust func(timeout) timeout) adjustedTicker[T] {
	return adjustedTicker[T]{ticker, func(info T) { schedule(T(adjust(timeout(info)))) }}
}

// skipAbsentProposers installs the timer of the consensus. Safety never depends on a timeout, so nodes may differ here.
func (n *node) skipAbsentProposers() {
	ticker := consensus.NewTimeoutTicker()
	n.consensus.SetTimeoutTicker(adjustTicker(ticker, ticker.ScheduleTimeout, func(t timeout) timeout {
		return shorten(t, &n.consensus.RoundState, n.app.tip.Load().sites, n.isPresent)
	}))
}

// shorten ends the round of an absent proposer at once. After one turn for each validator, the full timeouts apply again,
// so that a wrong guess cannot stop the chain. CometBFT holds the lock of `open` when it schedules these two steps.
func shorten(t timeout, open *cstypes.RoundState, sites []site, isPresent func(common.Address, int64) bool) timeout {
	if t.Step != cstypes.RoundStepPropose && t.Step != cstypes.RoundStepPrecommitWait || int(t.Round) >= open.Validators.Size() {
		return t
	}
	proposer := string(open.Validators.GetProposer().Address)
	if slices.ContainsFunc(sites, func(s site) bool { return addressOf(s.Key) == proposer && !isPresent(s.Account, t.Height) }) {
		t.Duration = 0
	}
	return t
}
