# Writes public data sets of R's survival package, and R's results for their pooled rows, as CSV files.
# Usage: Rscript survival_reference.R DIRECTORY INTERVAL HORIZON RIDGE
library(survival)

arguments <- commandArgs(trailingOnly = TRUE)
interval <- as.numeric(arguments[2])
horizon <- as.numeric(arguments[3])
theta <- as.numeric(arguments[4])

# The sites are lung's institutions (merged into four), veteran's cell types, and colon's patient numbers modulo 5.
tables <- list(
  lung = with(subset(lung, !is.na(inst)), data.frame(
    site = inst %% 4, time, event = status - 1, group = factor(sex), age, x = wt.loss
  )),
  veteran = with(veteran, data.frame(
    site = as.integer(celltype) - 1, time, event = status, group = factor(trt), age, x = karno
  )),
  colon = with(subset(colon, etype == 2), data.frame(
    site = id %% 5, time, event = status, group = factor(as.integer(rx)), age, x = nodes
  ))
)

for (name in names(tables)) {
  save <- function(value, part) write.csv(value, file.path(arguments[1], paste0(name, ".", part, ".csv")), row.names = FALSE)
  rows <- tables[[name]]
  save(rows, "rows")
  rows$event <- rows$event * (rows$time <= horizon)
  rows$time <- pmin(rows$time, horizon)
  rows$rounded <- pmin(ceiling(rows$time / interval) * interval, horizon)

  curves <- summary(survfit(Surv(rounded, event) ~ group, rows, conf.type = "log-log"))
  save(with(curves, data.frame(group = as.integer(strata), time, surv, std.err, lower, upper)), "curves")
  save(data.frame(
    plain = survdiff(Surv(rounded, event) ~ group, rows)$chisq,
    stratified = survdiff(Surv(time, event) ~ group + strata(site), rows)$chisq
  ), "log_rank")

  rows <- na.omit(rows)
  z <- model.matrix(~ group + age + x, rows)[, -1]
  models <- NULL
  for (stratified in c(TRUE, FALSE)) for (ties in c("efron", "breslow")) for (penalized in c(FALSE, TRUE)) {
    formula <- paste(
      if (stratified) "Surv(time, event) ~ strata(site) +" else "Surv(rounded, event) ~",
      if (penalized) "ridge(z, theta = theta)" else "z"
    )
    fit <- coxph(as.formula(formula), rows, ties = ties, control = coxph.control(eps = 1e-11, toler.chol = 1e-13))
    rows$risk <- round(drop(z %*% coef(fit)), 10)
    index <- concordance(Surv(time, event) ~ risk + strata(site), rows, reverse = TRUE)
    models <- rbind(models, data.frame(
      stratified, ties, penalized, coefficient = unname(coef(fit)), error = sqrt(diag(fit$var)),
      concordance = index$concordance, concordance_error = sqrt(drop(index$var)), row.names = NULL
    ))
  }
  save(models, "cox")
}
