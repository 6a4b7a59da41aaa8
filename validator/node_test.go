package main

import (
	"os"
	"slices"
	"testing"
	"time"

	abci "github.com/cometbft/cometbft/abci/types"
	cstypes "github.com/cometbft/cometbft/consensus/types"
	"github.com/cometbft/cometbft/p2p"
	cmtproto "github.com/cometbft/cometbft/proto/tendermint/types"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
)

func signPrevote(s *signer, chainID string, height int64) (peer, error) {
	vote := (&types.Vote{Type: cmtproto.PrevoteType, Height: height, ValidatorAddress: s.key.PubKey().Address()}).ToProto()
	err := s.forComet().SignVote(chainID, vote)
	return peer{Vote: must(vote.Marshal())}, err
}

func TestOnlyItsOwnVoteProvesThatASigningStateIsOutdated(t *testing.T) {
	own, other := openSigner(cometConfig(t.TempDir(), 0)), openSigner(cometConfig(t.TempDir(), 0))
	backup := must(os.ReadFile(own.stateFile))
	peers := []peer{must(signPrevote(own, "a", 5)), must(signPrevote(other, "a", 9)), {Vote: []byte{1}}, {}}
	last, _ := own.lastSigned()
	expect(t, "current", own.lastProven("a", peers).position, last)
	expect(t, "another chain", own.lastProven("b", peers), proof{})
	check(os.WriteFile(own.stateFile, backup, 0o600))
	last, _ = own.lastSigned()
	expect(t, "restored", own.lastProven("a", peers).isAfter(last), true)
}

var (
	alone  = []site{{Validates: true, Key: north.key()}}
	single = append(alone, site{Key: south.key()})
	four   = slices.Repeat(alone, 4)
)

func TestNodeStartsOnlyAfterEnoughAnswers(t *testing.T) {
	usual, restored := instruction{Others: 3}, instruction{Others: 3, Restored: true}
	expect(t, "founder", answersNeeded(alone, north.key(), usual, 0), 0)
	expect(t, "restored founder", answersNeeded(alone, north.key(), restored, followerTimeout), 3)
	expect(t, "single validator", answersNeeded(single, north.key(), usual, 0), 3)
	expect(t, "single validator, later", answersNeeded(single, north.key(), usual, followerTimeout), 1)
	expect(t, "follower", answersNeeded(single, south.key(), usual, 0), 1)
	expect(t, "one of four", answersNeeded(four, north.key(), usual, 0), 2)
	expect(t, "one of four, restored", answersNeeded(four, north.key(), restored, 0), 3)
}

func TestRecoveryEndsAfterEverythingThatTheKeyMayHaveSigned(t *testing.T) {
	current := peer{Height: 1}
	all := []peer{current, current, current}
	for name, c := range map[string]struct {
		validators int
		peers      []peer
		proven     proof
		want       position
	}{
		"caught up":                 {4, all, proof{position{1, 0, 3}, true}, position{1, allRounds, 0}},
		"voted at the open height":  {4, all, proof{position{2, 0, 2}, false}, position{}},
		"behind its own vote":       {1, all, proof{position{3, 0, 2}, false}, position{}},
		"behind its peers":          {4, []peer{current, {Height: 2}, {Height: 2}}, proof{}, position{}},
		"one peer exaggerates":      {4, []peer{current, current, {Height: 9}}, proof{}, position{1, allRounds, 0}},
		"one peer is absent":        {4, all[1:], proof{}, position{}},
		"single, before its commit": {1, all, proof{position{2, 0, 3}, false}, position{2, 1, 0}},
		"single, after its commit":  {1, all, proof{position{2, 0, 3}, true}, position{}},
	} {
		height, round, ok := recoveryPoint(1, c.validators, c.proven, instruction{Peers: c.peers, Others: 3})
		if expect(t, name, ok, c.want != position{}); ok {
			expect(t, name, position{height, round, 0}, c.want)
		}
	}
}

func TestRecoveringNodeSignsOnlyLaterHeights(t *testing.T) {
	cfg := cometConfig(t.TempDir(), 0)
	check(os.Remove(openSigner(cfg).stateFile))
	s := openSigner(cfg)
	expect(t, "recovering with the real key", must(s.forComet().GetPubKey()).Equals(s.key.PubKey()), false)
	s.resumeAfter(1, allRounds)
	for height, maySign := range []bool{false, false, true} {
		_, err := signPrevote(openSigner(cfg), "a", int64(height))
		expect(t, "signs", err == nil, maySign)
	}
}

func TestOnlyListedNodesMayConnect(t *testing.T) {
	a, southKey, eastKey := new(app), &p2p.NodeKey{PrivKey: south.node}, &p2p.NodeKey{PrivKey: east.node}
	a.peers.set([]peer{
		{Site: south.account(), Identity: identity(southKey, south.account())},
		{Site: west.account(), Identity: identity(eastKey, east.account())},
		{Site: fifth.account()},
	})
	for key, isListed := range map[*p2p.NodeKey]bool{southKey: true, eastKey: false} {
		answer := must(a.Query(t.Context(), &abci.RequestQuery{Path: "/p2p/filter/id/" + string(key.ID())}))
		expect(t, "may connect", answer.IsOK(), isListed)
	}
}

func TestOnlyTheFirstTurnOfAnAbsentProposerIsCutShort(t *testing.T) {
	open := &cstypes.RoundState{Validators: types.NewValidatorSet([]*types.Validator{types.NewValidator(north.node.PubKey(), 1)})}
	sites := []site{{north.account(), true, north.key()}, {south.account(), false, south.key()}}
	isCut := func(absent actor, round int32, step cstypes.RoundStepType) bool {
		isPresent := func(account common.Address, _ int64) bool { return account != absent.account() }
		return shorten(timeout{Duration: 1, Round: round, Step: step}, open, sites, isPresent).Duration == 0
	}
	expect(t, "its proposal", isCut(north, 0, cstypes.RoundStepPropose), true)
	expect(t, "the last votes", isCut(north, 0, cstypes.RoundStepPrecommitWait), true)
	expect(t, "another step", isCut(north, 0, cstypes.RoundStepNewHeight), false)
	expect(t, "its second turn", isCut(north, 1, cstypes.RoundStepPropose), false)
	expect(t, "another site is absent", isCut(south, 0, cstypes.RoundStepPropose), false)
}

func TestOnlyWaitingTransactionsWithoutABlockAreAStall(t *testing.T) {
	var s stall
	after := func(at *tip, hasRunnable bool, second int64) int64 {
		s.update(at, hasRunnable, time.Unix(second, 0))
		return s.seconds.Load()
	}
	first := new(tip)
	after(first, false, 0)
	expect(t, "idle", after(first, false, 100), 0)
	expect(t, "waiting", after(first, true, 130), 30)
	expect(t, "a new block", after(new(tip), true, 131), 0)
}
